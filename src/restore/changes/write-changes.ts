/** Undoes the changes of a mistake in the open transaction of a copy-back. */
import pg from 'pg'
import type { CopiedTable } from '../../contract/results.ts'
import type { SampleRows } from '../../contract/table-preview.ts'
import { errors, hasErrorCode } from '../../core/errors.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { fireDeferredTriggers, grantTemporarySchemaAccess, runAsOwner } from '../../postgres/privileges/run-as-owner.ts'
import { type Client, queryValue } from '../../postgres/restore/session-queries.ts'
import { quoteIdentifier } from '../../postgres/sql/quote.ts'
import { insertOutsideDefaults, type PartitionChanges } from '../tables/changed-partitions.ts'
import { changedRowsError, disableTriggers, findLiveTriggers, requireNoRelatedInserts } from '../tables/triggers.ts'
import { isDestructive } from './change-set.ts'
import { countDecisions, listConflicts } from './conflicts.ts'
import { buildDecisionSteps, findSide, type RepairedTable } from './decide-changes.ts'
import { lookUpLocally, runSteps } from './run-decisions.ts'
import { buildCheckSteps, buildWriteStatements, hasBypassedTriggers } from './write-statements.ts'

/** The tables of a repair, which are staged in the live session. */
export interface StagedRepair {
  tables: RepairedTable[]
  /** True if the tables have every effect that triggers had during the mistake. */
  hasAllEffects: boolean
  partitionChanges: PartitionChanges[]
  /** The tables that lost rows too, and are not repaired. No trigger may fill them. */
  lostTables: string[]
  /** The folder for the lists of conflicts. */
  dir: string
}

/** How the session can write. */
export interface WriteMode {
  isSuperuser: boolean
  triggers: boolean
  /** True if `triggers` is false, and the session cannot turn them off, so that they must be disabled on the tables. */
  altersTriggers: boolean
}

/**
 * Locks the rows, decides about each, and writes them. A conflict leaves its row alone, and gives a warning.
 *
 * @returns The results, and the statements that revoke temporary privileges before the commit.
 * @throws SOURCE_UNFIT if triggers keep the rows from getting their old values.
 */
export async function writeChanges(live: Client, repair: StagedRepair, mode: WriteMode) {
  const { isSuperuser } = mode
  const included = repair.tables.filter(({ isIncluded }) => isIncluded)
  const { steps } = buildDecisionSteps(repair.tables)
  const revokes: string[] = []
  for (const step of isSuperuser ? steps : [])
    if (typeof step === 'object' && 'table' in step)
      revokes.push(...(await grantTemporarySchemaAccess(live, step.table.bareOwner, [step.table.name], ['usage'])))
  await runSteps(live, steps, lookUpLocally(live, isSuperuser))

  const notes = await writeDecidedRows(live, { ...repair, tables: included }, mode)

  const tables: CopiedTable[] = []
  const warnings: Warning[] = []
  const conflicts: SampleRows[] = []
  for (const table of included) {
    const { name } = table.existing
    const { rowChanges, reasons } = await countDecisions(live, table)
    const rows = rowChanges.returned + rowChanges.reverted + rowChanges.removed
    tables.push({
      name,
      target: name,
      rows,
      ...(table.changes.from ? { method: 'merge' } : { method: 'undo', rowChanges }),
    })
    if (!reasons) continue

    // A parent gets its old counter back, as if all its children were repaired.
    const parents = new Set(table.parents.flatMap(({ other }) => findSide(included, other) ?? []))
    const counters = [...parents].flatMap(({ existing, changes }) => (changes.changed.length > 0 ? existing.name : []))
    const advice = counters.length > 0 ? `. If ${counters.join(', ')} counts these rows, check its counters` : ''
    warnings.push({ id: 'conflicts', message: `${name} has conflicts, which stay as they are (${reasons})${advice}` })
    conflicts.push(...(await listConflicts(live, table, repair.dir)))
  }
  warnings.push(...toWarnings('restored-differently', ...repair.partitionChanges.map(({ description }) => description)))
  return { tables, warnings, notes, conflicts, revokes }
}

/** Writes the rows with triggers, unless those would repeat an effect that the changes include. Returns a note then. */
async function writeDecidedRows(live: Client, repair: StagedRepair, mode: WriteMode): Promise<string[]> {
  const { tables, hasAllEffects } = repair
  const { names } = findLiveTriggers(tables.map(({ existing }) => existing))
  const writeWithoutTriggers = async (reason: string) => {
    await writeAndCheck(live, repair, withoutTriggers(mode))
    return [`These triggers did not fire, because ${reason}: ${names.join(', ')}`]
  }
  if (mode.triggers && hasBypassedTriggers(tables, hasAllEffects))
    return writeWithoutTriggers('TRUNCATE or DROP did not fire them either')

  await live.query('savepoint triggers')
  try {
    await writeAndCheck(live, repair, mode)
    return []
  } catch (error) {
    const isRefusedRow = error instanceof pg.DatabaseError && /^2[37]/.test(error.code ?? '')
    const mayBeTrigger = mode.triggers && names.length > 0 && (isRefusedRow || hasErrorCode(error, 'SOURCE_UNFIT'))
    if (!mayBeTrigger) throw error
    if (!hasAllEffects) throw blameTriggers(error, tables)
    await live.query('rollback to triggers')
    return writeWithoutTriggers('the repair includes their effects')
  }
}

/** The guards have checked the unique values, so a duplicate probably comes from a trigger. */
function blameTriggers(error: unknown, tables: readonly RepairedTable[]): unknown {
  if (!(error instanceof pg.DatabaseError) || error.code !== '23505') return error
  const { names, next } = findLiveTriggers(tables.map(({ existing }) => existing))
  return errors.sourceUnfit(
    `Cannot copy back, and no row was written: ${error.message}. These triggers may have inserted that value: ${names.join(', ')}`,
    { object: `${error.schema}.${error.table}`, next },
  )
}

const withoutTriggers = ({ isSuperuser }: WriteMode): WriteMode => ({
  isSuperuser,
  triggers: false,
  altersTriggers: !isSuperuser,
})

async function writeAndCheck(live: Client, repair: StagedRepair, mode: WriteMode) {
  const { tables, partitionChanges } = repair
  const triggers = findLiveTriggers(tables.map(({ existing }) => existing))
  const write = partitionChanges.reduce(
    (next, changes) => () => insertOutsideDefaults(live, changes, next),
    () => writeRows(live, tables, mode),
  )
  await write()

  // An update that moves a row to another partition counts as an insert.
  if (mode.triggers && triggers.names.length > 0) {
    const filled = repair.lostTables.map((target) => ({ target, rows: 0 }))
    for (const table of tables) {
      const { returned, reverted } = (await countDecisions(live, table)).rowChanges
      if (returned > 0) filled.unshift({ target: table.existing.name, rows: returned + reverted })
    }
    await requireNoRelatedInserts(live, filled, triggers)
  }

  // Only a trigger, or the action of a foreign key, can change a row after it was written.
  const hasActions = tables.some(({ changes, children }) => children.length > 0 && isDestructive(changes))
  if (triggers.names.length === 0 && !hasActions) return
  const differing = await findDifferences(live, tables, mode)
  if (differing.length === 0) return
  await writeRows(live, differing, withoutTriggers(mode))
  const [failed] = await findDifferences(live, tables, mode)
  if (failed) throw changedRowsError(failed.existing.name, failed.differences, triggers)
}

async function writeRows(live: Client, tables: readonly RepairedTable[], mode: WriteMode): Promise<void> {
  const { isSuperuser, triggers, altersTriggers } = mode
  const existing = tables.map((table) => table.existing)
  const enableTriggers = altersTriggers ? await disableTriggers(live, existing, ['insert', 'update', 'delete']) : []
  for (const { decided, existing } of tables)
    await live.query(`grant select on ${decided} to ${quoteIdentifier(existing.bareOwner)}`)

  const options = {
    enableTriggers: isSuperuser && triggers,
    bypassPolicies: isSuperuser && existing.some(({ forcesPolicies }) => forcesPolicies),
  }
  await live.query('set constraints all deferred')
  for (const statement of buildWriteStatements(tables)) {
    const written = statement.tables.map((table) => table.existing)
    if ((await runAsOwner(live, written[0]?.bareOwner ?? '', [statement.sql], options)) > 0)
      throw changedRowsError(written.map(({ name }) => name).join(', '), undefined, findLiveTriggers(existing))
  }
  for (const owner of new Set(existing.map(({ bareOwner }) => bareOwner)))
    await fireDeferredTriggers(live, owner, options)
  for (const sql of enableTriggers) await live.query(sql)
}

/** Returns the corrections for the tables whose rows differ from their targets, with the number of such rows. */
async function findDifferences(live: Client, tables: readonly RepairedTable[], { isSuperuser }: WriteMode) {
  const corrections = await Array.fromAsync(tables, async (table) => {
    const { steps, correction } = buildCheckSteps(table)
    await runSteps(live, steps, lookUpLocally(live, isSuperuser))
    const differences = await queryValue<number>(live, `select count(*)::int from ${correction.decided}`)
    return { ...correction, differences }
  })
  return corrections.filter(({ differences }) => differences > 0)
}
