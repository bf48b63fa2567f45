/** Writes a repair as one script for psql, for teams that apply changes themselves. Only reads the live database. */
import { createWriteStream } from 'node:fs'
import { mkdir, rename, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { pipeline } from 'node:stream/promises'
import type { CopyBackResult } from '../../contract/results.ts'
import { errors } from '../../core/errors.ts'
import { formatShortList, plural } from '../../core/format.ts'
import { toWarnings } from '../../core/warnings.ts'
import {
  countRows,
  generateTempName,
  type TableRestoreSessions,
  toSuperuserConnection,
  withoutUserCode,
  withSessions,
} from '../../postgres/restore/restore-sessions.ts'
import type { MergePlan } from '../tables/choose-strategy.ts'
import {
  type CopyTablesOptions,
  listRemainingLosses,
  planTable,
  resolveTables,
  rethrowDatabaseError,
} from '../tables/copy-tables.ts'
import { planLargeObjects } from '../tables/find-large-objects.ts'
import { saveRows } from '../tables/row-files.ts'
import { createEmptySelection, getRenumbering, type RowSelection, selectRows } from '../tables/select-rows.ts'
import { planSequenceAdvances } from '../tables/sequences.ts'
import { selectRowsToCopy } from '../tables/stage-rows.ts'
import { pickColumns } from '../tables/table-info.ts'
import { planTriggerSwitches } from '../tables/triggers.ts'
import { findUnlinkedObjects } from '../tables/unlinked-large-objects.ts'
import { buildFieldsSql } from './captured-changes.ts'
import type { ChangeSet } from './change-set.ts'
import { buildScriptGuards } from './script-guards.ts'
import { type ScriptPlan, streamScript } from './script-text.ts'
import { describeRemainder, planRepair } from './stage-repair.ts'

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
  const scope = options.changeSet
    ? { changeSet: options.changeSet, plans }
    : await convertMissingRows(sessions, options, selection, plans)
  const repair = await planRepair(sessions, { ...options, changeSet: scope.changeSet }, scope.plans)
  for (const { table, description } of repair.partitionChanges) throw refuse(table, description)
  const written = repair.rows.flatMap((rows) => rows.written)
  const objects = await planLargeObjects(sessions, written, await findUnlinkedObjects(sessions, options, plans))
  if (objects.missing.length > 0)
    throw refuse(object, `${plural(objects.missing.length, 'large object')} must return, and a script creates none`)

  const sequences = []
  for (const { plan, table, from } of repair.rows)
    if (!options.revert && table.changes.counts.deleted + table.changes.counts.updated > 0)
      sequences.push(...(await planSequenceAdvances(sessions, plan, from)))

  const warnings = [...objects.warnings, ...sequences.flatMap((sequence) => sequence.warnings)]
  const remainder = describeRemainder(scope.changeSet, tables, warnings)
  const existing = plans.map((plan) => plan.existing)
  return {
    ...{ owner, tables: repair.tables, hasAllEffects: repair.hasAllEffects, triggers: options.triggers },
    guards: await buildScriptGuards(live, owner, existing),
    sequences: sequences.map(({ sql }) => sql),
    triggerSwitches: await planTriggerSwitches(live, existing, ['insert', 'update', 'delete']),
    ...remainder,
  }
}

/** Describes the selected rows that the live tables lack as a change set of deleted rows. */
async function convertMissingRows(
  sessions: TableRestoreSessions,
  options: RepairScriptOptions,
  selection: RowSelection,
  plans: readonly MergePlan[],
): Promise<{ changeSet: ChangeSet; plans: MergePlan[] }> {
  const { restored } = sessions
  const tables = plans.map(({ table }) => table)
  const changeSet: ChangeSet = {
    tables: [],
    warnings: listRemainingLosses(selection, tables).warnings,
    isPartial: true,
  }
  const narrowed: MergePlan[] = []
  for (const plan of plans)
    for (const { from, to, partitionChanges } of await selectRowsToCopy(sessions, options, selection, plan)) {
      const { table, key } = plan
      const columns = to.columns.map(({ name }) => name)
      if (partitionChanges) throw refuse(table.name, partitionChanges.description)
      if (key.length === 0 || !key.every((name) => columns.includes(name)))
        throw refuse(table.name, 'it has no stored unique key, by which a script could tell that a row is missing')

      const rows = `(select row_number() over (), ${buildFieldsSql(columns)}, null, 1, 1, false, false, true from ${from})`
      const path = await withoutUserCode(restored, () => saveRows(restored, rows, options.dir))
      const counts = { deleted: await countRows(restored, from), updated: 0, inserted: 0 }
      changeSet.tables.push({ name: table.name, columns, key, path, counts, changed: [] })
      changeSet.warnings.push(...toWarnings('not-restored', getRenumbering(selection, table).excluded))
      narrowed.push({ ...plan, table: { ...table, columns: pickColumns(table, columns) } })
    }
  return { changeSet, plans: narrowed }
}
