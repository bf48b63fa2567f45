/**
 * Writes the restored tables to the live database in one transaction. Records the transaction ID in a local file, so
 * that a retry can find out whether the transaction committed.
 */
import { rename, writeFile } from 'node:fs/promises'
import pg from 'pg'
import type { CopyBackResult } from '../../contract/results.ts'
import { errors } from '../../core/errors.ts'
import { plural } from '../../core/format.ts'
import type { Warning } from '../../core/warnings.ts'
import { type Client, queryColumn } from '../../postgres/restore/session-queries.ts'
import { toWalXid } from '../../postgres/replication/wal-files.ts'
import { readJson } from '../../util/filesystem/durable-files.ts'
import { type StagedRepair, type WriteMode, writeChanges } from '../changes/write-changes.ts'
import { buildOwnerGrantSql, type TableDdl } from './ddl.ts'
import { insertOutsideDefaults } from './changed-partitions.ts'
import { getTargetOwner, INTO_HINT, type TableRestorePlan } from './choose-strategy.ts'
import { createLargeObjects, requireLargeObjects } from './create-large-objects.ts'
import type { LargeObjectPlan } from './find-large-objects.ts'
import { applyGrants } from './privileges.ts'
import { changeExclusions } from './publications.ts'
import { fireDeferredTriggers, grantTemporarySchemaAccess, runAsOwner } from '../../postgres/privileges/run-as-owner.ts'
import { LIVE_LOCK_TIMEOUT, type TableRestoreSessions } from '../../postgres/restore/restore-sessions.ts'
import type { StagedRows } from './stage-rows.ts'
import { changedRowsError, disableTriggers, findLiveTriggers, requireNoRelatedInserts } from './triggers.ts'
import { writeSamples } from './sample-file.ts'

export type CopiedTables = Omit<CopyBackResult, 'source' | 'instance'>

export interface PreparedTable extends TableDdl {
  plan: TableRestorePlan
  rows: StagedRows[]
}

export interface TransactionOptions {
  /** If false, triggers do not fire for the inserted rows. */
  triggers: boolean
  /**
   * Path of the file that records the transaction ID before the commit. All attempts of a run must use the same path.
   */
  receipt: string
  /** Hook that runs just before the commit. If the hook throws, the transaction is not committed. */
  beforeCommit(): Promise<void>
}

interface WriteTablesOptions extends TransactionOptions, WriteMode {
  /** The changes to undo in live tables, after `all` are written. */
  repair?: StagedRepair
  /**
   * The losses in other tables. They are part of the receipt, because a retry after the commit could no longer detect
   * them.
   */
  losses: Pick<CopiedTables, 'warnings' | 'relatedTables' | 'notes'>
  largeObjects: LargeObjectPlan
}

/**
 * Creates and fills all target tables in one transaction of the live database. The rows must already have been read
 * from the backup, so that the transaction does not hold locks while waiting for them.
 */
export async function writeTables(
  sessions: TableRestoreSessions,
  all: readonly PreparedTable[],
  options: WriteTablesOptions,
): Promise<CopiedTables> {
  const { live } = sessions
  const { largeObjects, repair } = options
  // Each statement must see the rows that were committed before its locks.
  await live.query('begin isolation level read committed')

  // Large objects come first, because no table is locked yet, and a trigger may read them.
  const [fallbackOwner = repair?.tables[0]?.existing.bareOwner ?? ''] = all.map(({ plan }) => getTargetOwner(plan))
  const objectWarnings = await createLargeObjects(sessions, largeObjects.missing, fallbackOwner)

  const revokes: string[] = []
  for (const { plan, schema, relations, beforeRows } of all) {
    for (const sql of schema) await live.query(sql)
    const privileges = plan.way === 'merge' ? ['usage'] : ['usage', 'create']
    if (options.isSuperuser)
      revokes.push(
        ...(await grantTemporarySchemaAccess(live, getTargetOwner(plan), [plan.target, ...relations], privileges)),
      )
    await runAsOwner(live, getTargetOwner(plan), beforeRows, { isDefinition: true })
  }
  const exclusions = all.flatMap((table) => table.exclusions)
  await changeExclusions(live, 'add', exclusions)
  const enableTriggers = options.altersTriggers ? await disableTriggers(live, listLiveTables(all), ['insert']) : []
  const copied = await writeRows(live, all, options)
  for (const sql of enableTriggers) await live.query(sql)
  if (options.triggers) await requireSameRows(live, all, copied, options)
  if (repair) revokes.push(...(await addRepair(live, repair, options, copied)))
  await requireLargeObjects(sessions, largeObjects)
  copied.warnings.push(...largeObjects.warnings, ...objectWarnings)
  if (largeObjects.missing.length > 0) copied.largeObjects = largeObjects.missing.length
  for (const table of all) {
    await runAsOwner(live, getTargetOwner(table.plan), table.afterRows, { isDefinition: true })
    copied.warnings.push(...table.warnings, ...(await applyAccess(live, table)))
  }
  await changeExclusions(
    live,
    'remove',
    exclusions.filter(({ isTemporary }) => isTemporary),
  )
  await options.beforeCommit()
  await writeReceipt(live, options.receipt, copied)
  for (const { plan, attach } of all) {
    if (attach.length > 0 && plan.table.attachBlocksOthers)
      await live.query(`set local statement_timeout = '${LIVE_LOCK_TIMEOUT}'`)
    await runAsOwner(live, getTargetOwner(plan), attach)
  }
  await live.query([...revokes, 'set local statement_timeout = 0', 'commit'].join('; '))
  return copied
}

/** A new table gets its triggers after its rows, so only these tables have triggers that fire. */
const listLiveTables = (all: readonly PreparedTable[]) =>
  all.flatMap(({ plan }) => (plan.way === 'merge' ? [plan.existing] : []))

/** Undoes the changes, and adds the outcome to `copied`. Returns the statements that revoke temporary privileges. */
async function addRepair(live: Client, repair: StagedRepair, mode: WriteMode, copied: CopiedTables) {
  const { tables, warnings, notes, conflicts, revokes } = await writeChanges(live, repair, mode)
  copied.tables.push(...tables)
  copied.warnings.push(...warnings)
  if (notes.length > 0) copied.notes = [...(copied.notes ?? []), ...notes]
  if (conflicts.length > 0) {
    await writeSamples(repair.dir, conflicts)
    copied.samplesDir = repair.dir
  }
  return revokes
}

/**
 * Applies the policies and privileges of a table, and returns warnings. A new table whose policies fail is only for its
 * owner.
 */
async function applyAccess(live: Client, prepared: PreparedTable): Promise<Warning[]> {
  const { plan, policies } = prepared
  if (policies.length === 0) return applyGrants(live, prepared)
  await live.query('savepoint policies')
  try {
    await runAsOwner(live, getTargetOwner(plan), policies, { isDefinition: true })
  } catch (error) {
    // Class 42 covers missing objects and privileges, and 3F000 is a missing schema. Other errors, such as a lock
    // timeout, may be temporary.
    if (!(error instanceof pg.DatabaseError) || !/^(?:42|3F)/.test(error.code ?? '')) throw error
    await live.query('rollback to policies')
    const message = `only its owner may use ${plan.target}, because the policies of ${plan.table.name} cannot be created: ${error.message}`
    return [
      { id: 'privileges', message },
      ...(await applyGrants(live, { ...prepared, grants: [buildOwnerGrantSql(plan.table, plan.target)] })),
    ]
  }
  await live.query('release policies')
  return applyGrants(live, prepared)
}

async function writeRows(
  live: Client,
  all: readonly PreparedTable[],
  { isSuperuser, triggers, losses }: WriteTablesOptions,
) {
  const copied: CopiedTables = { ...losses, warnings: [...losses.warnings], tables: [] }
  const owners = all.map(({ plan }) => getTargetOwner(plan))
  for (const [at, { plan, rows }] of all.entries()) {
    const { table, target } = plan
    const owner = getTargetOwner(plan)
    const options = { enableTriggers: isSuperuser && triggers, bypassPolicies: isSuperuser && forcesPolicies(plan) }
    let written = 0
    for (const { statements, partitionChanges } of rows) {
      const run = () => runAsOwner(live, owner, statements, options)
      written += await (partitionChanges ? insertOutsideDefaults(live, partitionChanges, run) : run())
      if (partitionChanges) copied.warnings.push({ id: 'restored-differently', message: partitionChanges.description })
    }
    // Fire deferred triggers as late as possible, because deferred foreign keys may form a cycle.
    if (owners[at + 1] !== owner) await fireDeferredTriggers(live, owner, options)
    const skipped = rows.reduce((sum, { count }) => sum + count, 0) - written
    const reason = 'a live row has the same unique value'
    if (skipped > 0)
      copied.warnings.push({
        id: 'not-restored',
        message: `${plural(skipped, 'row')} of ${target} could not be inserted: ${reason}. ${INTO_HINT}`,
      })
    copied.tables.push({ name: table.name, target, method: plan.way, rows: written })
  }
  return copied
}

const forcesPolicies = (plan: TableRestorePlan): boolean => plan.way === 'merge' && plan.existing.forcesPolicies

/**
 * Throws SOURCE_UNFIT unless the live tables have every restored row with its original values. Only a trigger can
 * change a value.
 */
async function requireSameRows(
  live: Client,
  all: readonly PreparedTable[],
  { tables, relatedTables = [] }: CopiedTables,
  { isSuperuser }: WriteTablesOptions,
): Promise<void> {
  const triggers = findLiveTriggers(listLiveTables(all))
  if (triggers.names.length === 0) return
  for (const { plan, rows } of all)
    for (const { findDifferences } of rows) {
      const count = await runAsOwner(live, getTargetOwner(plan), [findDifferences], {
        bypassPolicies: isSuperuser && forcesPolicies(plan),
      })
      if (count > 0) throw changedRowsError(plan.target, count, triggers)
    }
  const merged = tables.filter(({ method, rows }) => method === 'merge' && rows > 0)
  await requireNoRelatedInserts(live, [...merged, ...relatedTables.map((target) => ({ target, rows: 0 }))], triggers)
}

/**
 * Records the open transaction's ID and result in a file. Call it before the commit: if the worker dies, the next
 * attempt asks the server whether that transaction committed.
 */
async function writeReceipt(live: Client, file: string, result: CopiedTables): Promise<void> {
  const [transaction] = await queryColumn(live, 'select txid_current()')
  await writeFile(`${file}.${transaction}`, JSON.stringify({ transaction, result }), { flush: true })
  await rename(`${file}.${transaction}`, file)
}

/** Returns the ID of the transaction in a receipt as the WAL has it, without its epoch. */
export async function readReceiptXid(file: string): Promise<number | undefined> {
  const receipt = await readJson<{ transaction: string }>(file)
  return receipt && toWalXid(receipt.transaction)
}

/**
 * Returns the result of an earlier attempt if it committed. Throws SOURCE_LOCKED while its transaction is still open.
 */
export async function findCommittedResult(live: Client, file: string): Promise<CopiedTables | undefined> {
  const receipt = await readJson<{ transaction: string; result: CopiedTables }>(file)
  if (!receipt) return undefined
  const { transaction, result } = receipt
  const [status] = await queryColumn(live, 'select txid_status($1)', transaction)
  if (status === 'in progress')
    throw errors.sourceLocked(`An earlier attempt to copy back is still open, as transaction ${transaction}`)
  return status === 'committed' ? result : undefined
}
