/**
 * Writes the restored tables to the live database in one transaction. Records the transaction ID in a local file, so
 * that a retry can find out whether the transaction committed.
 */
import { rename, writeFile } from 'node:fs/promises'
import pg from 'pg'
import type { CopyBackResult } from '../../contract/results.ts'
import { errors } from '../../core/errors.ts'
import type { Warning } from '../../core/warnings.ts'
import { type Client, queryColumn } from '../../postgres/restore/session-queries.ts'
import { toWalXid } from '../../postgres/replication/wal-files.ts'
import { readJson } from '../../util/filesystem/durable-files.ts'
import { type StagedRepair, type WriteMode, writeChanges } from '../changes/write-changes.ts'
import { buildOwnerGrantSql, type TableDdl } from './ddl.ts'
import { type CreationPlan, getTargetOwner } from './choose-strategy.ts'
import { createLargeObjects, requireLargeObjects } from './create-large-objects.ts'
import type { LargeObjectPlan } from './find-large-objects.ts'
import { applyGrants } from './privileges.ts'
import { changeExclusions } from './publications.ts'
import { fireDeferredTriggers, grantTemporarySchemaAccess, runAsOwner } from '../../postgres/privileges/run-as-owner.ts'
import { LIVE_LOCK_TIMEOUT, type TableRestoreSessions } from '../../postgres/restore/restore-sessions.ts'
import { writeSamples } from './sample-file.ts'

export type CopiedTables = Omit<CopyBackResult, 'source' | 'instance'>

export interface PreparedTable extends TableDdl {
  plan: CreationPlan
  /** The statements that insert the staged rows. */
  inserts: string[]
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
  repair: StagedRepair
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
  const [fallbackOwner = repair.tables[0]?.existing.bareOwner ?? ''] = all.map(({ plan }) => getTargetOwner(plan))
  const objectWarnings = await createLargeObjects(sessions, largeObjects.missing, fallbackOwner)

  const revokes: string[] = []
  for (const { plan, schema, relations, beforeRows } of all) {
    for (const sql of schema) await live.query(sql)
    const privileges = ['usage', 'create']
    if (options.isSuperuser)
      revokes.push(
        ...(await grantTemporarySchemaAccess(live, getTargetOwner(plan), [plan.target, ...relations], privileges)),
      )
    await runAsOwner(live, getTargetOwner(plan), beforeRows, { isDefinition: true })
  }
  const exclusions = all.flatMap((table) => table.exclusions)
  await changeExclusions(live, 'add', exclusions)
  const copied = await fillTables(live, all, options)
  if (repair.tables.length > 0) revokes.push(...(await addRepair(live, repair, options, copied)))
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

/** A new table gets its triggers and foreign keys after its rows. */
async function fillTables(live: Client, all: readonly PreparedTable[], { losses }: WriteTablesOptions) {
  const copied: CopiedTables = { ...losses, warnings: [...losses.warnings], tables: [] }
  for (const { plan, inserts } of all) {
    let rows = 0
    for (const sql of inserts) rows += await runAsOwner(live, getTargetOwner(plan), [sql])
    await fireDeferredTriggers(live, getTargetOwner(plan), {})
    copied.tables.push({ name: plan.table.name, target: plan.target, method: plan.way, rows })
  }
  return copied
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
