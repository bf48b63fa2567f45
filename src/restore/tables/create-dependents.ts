/** Recreates the objects that were dropped with a table, each as its owner and in its own short transaction. */
import { setTimeout as delay } from 'node:timers/promises'
import pg from 'pg'
import type { Warning } from '../../core/warnings.ts'
import { type Client, queryValue } from '../../postgres/restore/session-queries.ts'
import { NO_EVENT_TRIGGERS } from '../../postgres/connection/session-settings.ts'
import type { Dependent } from './find-dependents.ts'
import { applyGrants } from './privileges.ts'
import { formatOrphanAdvice } from './related-tables.ts'
import { NO_ROW_SECURITY, runAsOwner, withOwnerTransaction } from '../../postgres/privileges/run-as-owner.ts'
import { LIVE_LOCK_TIMEOUT } from '../../postgres/restore/restore-sessions.ts'

/**
 * Creates the objects in the given order. An object that the live database rejects does not stop the others.
 *
 * @returns The names of the created objects, the objects that are still missing or incomplete, and a warning for each
 *   of those.
 */
export async function createDependents(live: Client, dependents: readonly Dependent[]) {
  const isSuperuser = (await queryValue(live, 'show is_superuser')) === 'on'
  if (isSuperuser) await live.query(NO_EVENT_TRIGGERS)
  const result = { created: [] as string[], remaining: [] as Dependent[], warnings: [] as Warning[] }
  for (const dependent of dependents) {
    const { name, owner, schema, statements, completion, table, forcesPolicies, orphansQuery } = dependent
    if (owner === null || (statements.length === 0 && completion === null)) {
      result.remaining.push(dependent)
      continue
    }
    const run = (privileges: string[], body: () => Promise<Warning[]>) =>
      retryOnContention(() =>
        withOwnerTransaction(live, { owner, objects: schema === null ? [] : [schema], privileges }, body),
      )
    let remaining = dependent
    try {
      const warnings = await run(['usage', 'create'], async () => {
        // Changing a table blocks its users, so a statement that scans the table must not run for long.
        if (table !== null) await live.query(`set local statement_timeout = '${LIVE_LOCK_TIMEOUT}'`)
        await runAsOwner(live, owner, ['set local check_function_bodies = off', ...statements], { isDefinition: true })
        return applyGrants(live, dependent)
      })
      result.warnings.push(...warnings)
      remaining = { ...dependent, statements: [], relations: [], routines: [], grants: [] }
      // The completion runs the owner's functions, which must not be able to create objects in the schema.
      if (completion !== null)
        await run(['usage'], async () => {
          const steps = table === null ? [completion] : [NO_ROW_SECURITY, completion]
          await runAsOwner(live, owner, steps, { bypassPolicies: isSuperuser && forcesPolicies })
          return []
        })
      result.created.push(name)
    } catch (error) {
      if (!(error instanceof pg.DatabaseError)) throw error
      result.remaining.push(remaining)
      const action = remaining === dependent && statements.length > 0 ? 'create' : 'complete'
      const advice = error.code === '23503' && orphansQuery ? `. ${formatOrphanAdvice({ orphansQuery })}` : ''
      result.warnings.push({ id: 'not-restored', message: `cannot ${action} the ${name}: ${error.message}${advice}` })
    }
  }
  return result
}

/** The SQLSTATEs of a lock timeout, a deadlock and a statement timeout. */
const CONTENTION_CODES = ['55P03', '40P01', '57014']
const MAX_ATTEMPTS = 3
/** The pause before a retry, in which the sessions that queued behind the failed lock request catch up. */
const RETRY_DELAY_MS = 500

/** Runs a transaction, and retries it if other sessions hold the locks. */
async function retryOnContention(transaction: () => Promise<Warning[]>): Promise<Warning[]> {
  for (let attempt = 1; ; attempt += 1) {
    try {
      return await transaction()
    } catch (error) {
      if (attempt === MAX_ATTEMPTS || !CONTENTION_CODES.includes((error as pg.DatabaseError).code ?? '')) throw error
      await delay(RETRY_DELAY_MS)
    }
  }
}
