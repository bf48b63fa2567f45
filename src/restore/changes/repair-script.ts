/** Writes a repair as one script for psql, for teams that apply changes themselves. Only reads the live database. */
import { createWriteStream } from 'node:fs'
import { mkdir, rename, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { pipeline } from 'node:stream/promises'
import type { CopyBackResult } from '../../contract/results.ts'
import { errors } from '../../core/errors.ts'
import { formatShortList, plural } from '../../core/format.ts'
import {
  generateTempName,
  type TableRestoreSessions,
  toSuperuserConnection,
  withSessions,
} from '../../postgres/restore/restore-sessions.ts'
import type { MergePlan } from '../tables/choose-strategy.ts'
import { type CopyTablesOptions, planTable, resolveTables, rethrowDatabaseError } from '../tables/copy-tables.ts'
import { planLargeObjects } from '../tables/find-large-objects.ts'
import { createEmptySelection, selectRows } from '../tables/select-rows.ts'
import { planTriggerSwitches } from '../tables/triggers.ts'
import { findUnlinkedObjects } from '../tables/unlinked-large-objects.ts'
import { buildScriptGuards } from './script-guards.ts'
import { type ScriptPlan, streamScript } from './script-text.ts'
import { planRepair } from './stage-repair.ts'

/** The request of a copy-back. `live` may be a login that can only read. */
export interface RepairScriptOptions extends Omit<CopyTablesOptions, 'receipt' | 'beforeCommit'> {
  /** Runs when the script is complete. If it throws, the script is deleted. */
  beforePublish(): Promise<void>
}

/**
 * Writes the script to a new file in `options.dir`, which only the worker's user can read.
 *
 * @returns Its path, and what the repair leaves undone. The script repeats these warnings and notes.
 * @throws NOT_FOUND if a table was not restored.
 * @throws SOURCE_UNFIT if the repair must create a table or a large object, or if the tables have several owners.
 */
export async function writeRepairScript(
  input: RepairScriptOptions,
): Promise<Pick<CopyBackResult, 'warnings' | 'notes'> & { scriptPath: string }> {
  const options = { ...input, restored: await toSuperuserConnection(input.restored) }
  const plan = await withSessions(options, (sessions) => planScript(sessions, options)).catch((error) =>
    rethrowDatabaseError(error, options),
  )

  const scriptPath = join(options.dir, `${generateTempName()}.sql`)
  const partial = `${scriptPath}.partial`
  await mkdir(options.dir, { recursive: true, mode: 0o700 })
  try {
    const file = createWriteStream(partial, { flags: 'wx', mode: 0o600 })
    await pipeline(streamScript(plan), file, { signal: options.signal })
    await options.beforePublish()
    await rename(partial, scriptPath)
  } finally {
    await rm(partial, { force: true })
  }
  return { scriptPath, warnings: plan.warnings, notes: plan.notes }
}

const refuse = (object: string, reason: string, next = 'copy back without --sql') =>
  errors.sourceUnfit(`Cannot write the repair of ${object} as SQL: ${reason}`, { object, next })

async function planScript(sessions: TableRestoreSessions, options: RepairScriptOptions): Promise<ScriptPlan> {
  const { restored, live } = sessions
  const tables = await resolveTables(restored, options)
  const object = formatShortList(tables.map(({ name }) => name))

  // A script only writes rows of existing tables, with the rights of one role.
  const selection = options.changeSet ? createEmptySelection() : await selectRows(options, tables)
  const plans = await Array.fromAsync(tables, async (table): Promise<MergePlan> => {
    const plan = await planTable(sessions, options, selection, table, { isScript: true })
    if (plan.way === 'merge') return plan
    const cause = plan.way === 'new table' && plan.reason ? `, because ${plan.reason}` : ''
    throw refuse(table.name, `a script creates no tables, and ${plan.target} must be created${cause}`)
  })
  const [owner = '', ...others] = new Set(plans.map(({ existing }) => existing.bareOwner))
  if (others.length > 0)
    throw refuse(
      object,
      `a script runs as one role, and the tables have several owners (${formatShortList([owner, ...others])})`,
      'write one script for the tables of each owner, or copy back without --sql',
    )

  // The checks of the old values are those of a copy-back.
  const { repair, rows, remainder, sequences } = await planRepair(sessions, { ...options, selection, tables }, plans)
  for (const { table, description } of repair.partitionChanges) throw refuse(table, description)
  for (const { name } of repair.tables
    .map(({ changes }) => changes)
    .filter(({ from, key }) => from && key.length === 0))
    throw refuse(name, 'it has no stored unique key, by which a script could tell that a row is missing')
  const written = rows.flatMap((some) => some.written)
  const objects = await planLargeObjects(sessions, written, await findUnlinkedObjects(sessions, options, plans))
  if (objects.missing.length > 0)
    throw refuse(object, `${plural(objects.missing.length, 'large object')} must return, and a script creates none`)

  const existing = plans.map((plan) => plan.existing)
  return {
    ...{ ...repair, owner, sequences, triggers: options.triggers, notes: remainder.notes },
    guards: await buildScriptGuards(live, owner, existing),
    triggerSwitches: await planTriggerSwitches(live, existing, ['insert', 'update', 'delete']),
    warnings: [...objects.warnings, ...remainder.warnings],
  }
}
