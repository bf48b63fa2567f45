/**
 * Describes what copying tables back would change, and what else was lost with them, without writing to the live
 * database.
 */
import { rm } from 'node:fs/promises'
import type { LostDependents, RestoredTable } from '../../contract/results.ts'
import { errors, hasErrorCode, messageOf } from '../../core/errors.ts'
import { plural } from '../../core/format.ts'
import { formatWarning } from '../../core/warnings.ts'
import { listMissingObjects } from './changed-types.ts'
import { type CreationPlan, type MergePlan, requireOwnerPrivileges, type TableRestorePlan } from './choose-strategy.ts'
import type { CopyTablesOptions } from './copy-tables.ts'
import { describeDependents, findLostDependents } from './find-dependents.ts'
import { describePublications, planPublications } from './publications.ts'
import {
  countRows,
  type TableRestoreSessions,
  toSuperuserConnection,
  withRestoredSession,
  withSessions,
} from '../../postgres/restore/restore-sessions.ts'
import { findTable, listUserTables, rereadTables, type TableInfo } from './table-info.ts'
import { planLargeObjects, type WrittenValues } from './find-large-objects.ts'
import { findOrphanedRows, findSequencePosition } from './referrers.ts'
import { selectRowsToCopy } from './stage-rows.ts'
import { findUnlinkedObjects, type UnlinkedObjects } from './unlinked-large-objects.ts'
import { describeRefusal, describeUnchecked, findViolations } from './violations.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'
import { matchCondition } from './condition.ts'
import { findChanges, includesTree, isDestructive } from '../changes/change-set.ts'
import { planChangedTable } from '../changes/plan-repair.ts'
import { saveMissingRows } from '../changes/missing-rows.ts'
import { requireSameParents } from '../changes/replaced-parents.ts'
import { previewChangeSet } from '../changes/preview-changes.ts'
import { readSampleRows } from './sample-rows.ts'
import type { SampleRows } from '../../contract/table-preview.ts'
import {
  countOmittedRows,
  createEmptySelection,
  getCondition,
  getRenumbering,
  listOmittedRelatedTables,
  planSelectedTable,
  type RowSelection,
  selectRows,
  type TableRestoreScope,
} from './select-rows.ts'
import { fillKnownNames, formatTableRestoreCommand } from '../../core/shell.ts'

type TablePreview = Omit<RestoredTable, 'copyBack'> & { changes: string[] }
/** `source` is the name that advice uses. */
type PreviewScope = TableRestoreScope & Pick<CopyTablesOptions, 'dependents' | 'revert'> & { source?: string }

/** The preview of a copy-back. */
export interface TablesPreview extends LostDependents {
  /** The named tables, followed by the tables that lost rows together with them. */
  tables: TablePreview[]
  /** Some of the rows that would be written. They must not become part of an activity's result. */
  samples: SampleRows[]
  /** The names that match no restored table. */
  unknown: string[]
  /** The tables that have rows in the instance, if the restore was limited to some tables. */
  restoredTables?: string[]
  /** The tables and partitions that the condition applies to. */
  conditionTables?: readonly string[]
  /** True if the copy-back may change or remove live rows. */
  isDestructive?: boolean
}

/**
 * Previews the changes that copying the tables would make. If `names` is empty, only counts the rows of all tables.
 * Errors of the live database are returned as messages and not thrown, because a restore must succeed while the live
 * database is down.
 *
 * @param input - `restoredTables`, if set, lists the tables that were restored in addition to `names`. If `dependents`
 *   is set, the lost objects of all named tables are listed, because the copy recreates them even for a table that
 *   still exists.
 * @throws INPUT_INVALID if the condition is invalid, or a column cannot be reverted.
 */
export async function previewTables(input: PreviewScope, names: readonly string[]): Promise<TablesPreview> {
  const connection = await toSuperuserConnection(input.restored)
  return withRestoredSession(connection, input.signal, async (restored) => {
    const named: TableInfo[] = []
    const unknown: string[] = []
    for (const typed of names) {
      const table = await findTable(restored, typed)
      if (!table) unknown.push(typed)
      else if (!named.some(({ name }) => name === table.name)) named.push(table)
    }
    const covered = named.flatMap((table) =>
      input.changeSet && includesTree(input.changeSet, table) ? table.tree.slice(1) : [],
    )
    for (const part of named.filter(({ name }) => covered.includes(name))) named.splice(named.indexOf(part), 1)
    const members = named.flatMap(({ tree }) => tree)
    const restoredTables = input.restoredTables && [...members, ...input.restoredTables]
    const { conditionTables = members.map(unquoteKeywords) } = input
    const scope = { ...input, restored: connection, restoredTables, conditionTables }
    const preview: TablesPreview = { tables: [], samples: [], unknown, restoredTables, conditionTables }
    if (names.length === 0 && !scope.changeSet)
      for (const name of await listUserTables(restored))
        preview.tables.push({ name, rows: await countRows(restored, name), changes: [] })
    if (named.length === 0) return preview

    // A wrong condition is an error even while the live database is down.
    for (const table of named)
      await matchCondition(restored, table, getCondition(scope, table), `${table.name} t where false`)

    // If the selection fails, the preview of each table reports its own reason.
    const selection = scope.changeSet
      ? createEmptySelection()
      : await selectRows(scope, named).catch(createEmptySelection)
    const related = listOmittedRelatedTables(selection, named)
    const all = [...named, ...(await rereadTables(restored, related))]
    const repaired = await previewRepair(scope, selection, all)
    const withDependents: TableInfo[] = []
    for (const [index, table] of all.entries()) {
      const lostWith = related[index - named.length]?.parent
      const { way, samples = [], ...found } = repaired.get(table) ?? (await previewCreation(scope, selection, table))
      const rows = (await countRows(restored, table.name)) + countOmittedRows(scope, table)
      preview.tables.push({ name: table.name, rows, ...found, lostWith })
      preview.samples.push(...samples.filter(({ rows }) => rows.length > 0))
      if (way === 'merge' && scope.changeSet && isDestructive(findChanges(scope.changeSet, table.name)))
        preview.isDestructive = true
      if (!lostWith && (input.dependents || way === 'recreate')) withDependents.push(table)
    }
    const remarks = preview.tables[0]?.changes ?? []
    remarks.push(...selection.warnings.map(formatWarning))

    if (withDependents.length === 0) return preview
    const dependents = await withSessions(scope, async (sessions) =>
      findLostDependents(sessions, await rereadTables(sessions.restored, withDependents), scope),
    ).catch((error) => {
      if (input.signal.aborted) throw error
      remarks.push(`Cannot list the objects that were dropped with the table: ${messageOf(error)}`)
      return []
    })
    return { ...preview, ...describeDependents(dependents, scope) }
  })
}

interface PlanPreview extends Pick<TablePreview, 'changes' | 'counts' | 'rowChanges' | 'isUnchanged' | 'triggers'> {
  way?: TableRestorePlan['way']
  samples?: SampleRows[]
}

/** `written` is undefined if the copy-back would write nothing. */
type RowsPreview = PlanPreview & { written?: WrittenValues[] }

async function planTable(
  sessions: TableRestoreSessions,
  scope: PreviewScope,
  selection: RowSelection,
  table: TableInfo,
) {
  const [reread = table] = await rereadTables(sessions.restored, [table])
  const { changeSet } = scope
  return changeSet
    ? planChangedTable(sessions.live, reread, { ...scope, changeSet })
    : planSelectedTable(sessions, scope, selection, reread)
}

/** Previews a table that the copy-back creates. */
async function previewCreation(scope: PreviewScope, selection: RowSelection, table: TableInfo): Promise<PlanPreview> {
  const preview: PlanPreview = { changes: [] }
  try {
    await withSessions(scope, async (sessions) => {
      const plan = await planTable(sessions, scope, selection, table)
      if (plan.way === 'merge') throw errors.sourceLocked('it has changed during the preview')
      preview.way = plan.way
      const publications = describePublications(await planPublications(sessions, plan))
      const { written = [], ...described } = await describePlan(sessions, scope, plan)
      Object.assign(preview, described)
      const unlinked = await findUnlinkedObjects(sessions, scope, [plan])
      preview.changes.push(...publications, ...(await describeLargeObjects(sessions, written, unlinked)))
      if (!scope.hasRestoreLogin && !preview.isUnchanged) await requireOwnerPrivileges(sessions.live, plan)
    })
  } catch (error) {
    preview.changes.push(describeProblem(scope, error))
  }
  return preview
}

/** Returns the sentence for an error of the live database. Throws the errors of the request. */
function describeProblem(scope: PreviewScope, error: unknown): string {
  if (scope.signal.aborted || hasErrorCode(error, 'INPUT_INVALID')) throw error
  return hasErrorCode(error, 'SOURCE_UNFIT')
    ? `${error.message}. First ${fillKnownNames(error.next, scope)}`
    : `Cannot compare it with the live table: ${messageOf(error)}`
}

/** Previews the tables whose live tables take the rows. They are decided together, because their rows depend on each other. */
async function previewRepair(scope: PreviewScope, selection: RowSelection, tables: readonly TableInfo[]) {
  const previews = new Map<TableInfo, PlanPreview>()
  const plans = new Map<MergePlan, TableInfo>()
  const missing = new Map<MergePlan, Awaited<ReturnType<typeof saveMissingRows>>>()
  const reportProblem = (table: TableInfo, error: unknown) =>
    previews.set(table, { way: 'merge', changes: [describeProblem(scope, error)] })

  const compare = async (sessions: TableRestoreSessions) => {
    for (const table of tables)
      try {
        const plan = await planTable(sessions, scope, selection, table)
        if (plan.way !== 'merge') continue
        if (!scope.changeSet) missing.set(plan, await saveMissingRows(sessions, scope, selection, plan))
        plans.set(plan, table)
      } catch (error) {
        if (!hasErrorCode(error, 'SOURCE_UNFIT')) throw error
        reportProblem(table, error)
      }

    const lost = [...missing.values()].map(({ changes }) => changes)
    const changeSet = scope.changeSet ?? { tables: lost, warnings: [], isPartial: true }
    for (const { plan, written, ...preview } of await previewChangeSet(sessions, { ...scope, changeSet }, [
      ...plans.keys(),
    ])) {
      const unlinked = await findUnlinkedObjects(sessions, scope, [plan])
      if (unlinked.ids.length > 0) preview.isUnchanged = undefined
      preview.changes.push(...(await describeLargeObjects(sessions, written, unlinked)))
      if (!scope.hasRestoreLogin && !preview.isUnchanged)
        await requireOwnerPrivileges(sessions.live, plan).catch((error) =>
          preview.changes.push(describeProblem(scope, error)),
        )
      const compared = missing.get(plan)
      const described = compared
        ? describeMissingRows(scope, selection, plan, { ...preview, lost: compared.lost, edited: compared.edited })
        : preview
      previews.set(plans.get(plan) as TableInfo, { ...described, way: 'merge' })
    }
  }
  await withSessions(scope, compare).catch((error: unknown) => {
    for (const table of tables) if (!previews.has(table)) reportProblem(table, error)
  })
  for (const { changes } of missing.values()) await rm(changes.path, { force: true })
  return previews
}

/** A backup cannot tell which rows the mistake has hit, so its preview counts the rows that differ from the live table. */
function describeMissingRows(
  scope: PreviewScope,
  selection: RowSelection,
  { table, key }: MergePlan,
  { lost, edited, rowChanges, changes, ...preview }: PlanPreview & { lost: number; edited: number },
): PlanPreview {
  const { excluded, doubt } = getRenumbering(selection, table)
  const renumbered = [excluded ?? [], (!preview.isUnchanged && doubt) || []].flat().map(toSentence)
  const isCounted = !preview.isUnchanged && key.length === 0 && getCondition(scope, table).where !== undefined
  const counting = 'It has no unique key, so equal rows are counted, and a row that was edited counts as lost'
  return {
    ...preview,
    counts: { lost, restored: rowChanges?.returned ?? 0, edited },
    changes: [...renumbered, ...(isCounted ? [counting] : []), ...changes],
  }
}

const toSentence = (text: string): string =>
  text.replace(/^(?:the|cannot) /, (word) => word.charAt(0).toUpperCase() + word.slice(1))

async function describeLargeObjects(
  sessions: TableRestoreSessions,
  written: readonly WrittenValues[],
  unlinked: UnlinkedObjects,
) {
  const { missing, warnings } = await planLargeObjects(sessions, written, unlinked)
  const restored = missing.length > 0 ? [`The copy-back also restores ${plural(missing.length, 'large object')}`] : []
  return [...restored, ...warnings.map(({ message }) => toSentence(message)), ...unlinked.remarks.map(toSentence)]
}

/** Describes the live rows that refer to a dropped table, and where its sequences continue. */
async function describeReferrers(sessions: TableRestoreSessions, table: TableInfo, from: string): Promise<string[]> {
  const remarks = (await findOrphanedRows(sessions, table, from)).map(({ message }) => toSentence(message))
  for (const name of table.sequences) {
    const { value, warnings, missingTables } = await findSequencePosition(sessions, table, name)
    if (value !== undefined)
      remarks.push(`${name} continues after ${value}, because other tables use newer values than the backup has`)
    remarks.push(...warnings.map(formatWarning))
    if (missingTables.length > 0)
      remarks.push(
        `The live database lacks ${[...new Set(missingTables)].join(', ')}. If such a table was renamed, ${name} may generate values that it still has`,
      )
  }
  return remarks
}

async function describePlan(
  sessions: TableRestoreSessions,
  scope: PreviewScope,
  plan: CreationPlan,
): Promise<RowsPreview> {
  const { restored } = sessions
  const { table } = plan
  const listWritten = async () => (await selectRowsToCopy(sessions, scope, plan)).flatMap(({ written }) => written)
  const all = `${table.name} t`
  const selectMatching = async () =>
    `${all} where ${await matchCondition(restored, table, getCondition(scope, table), all)}`
  if (scope.changeSet && scope.where !== undefined && (await countRows(restored, await selectMatching())) === 0)
    return { changes: ['No row matches the condition'], isUnchanged: true }
  if (plan.way === 'new table')
    return {
      changes: [
        `Copying it back creates ${plan.target} and does not change the live table, because ${plan.reason}`,
      ].concat(describeCounting(scope, plan)),
      written: await listWritten(),
    }

  const from = await selectMatching()
  await requireSameParents(sessions, scope, table, from)
  const counts = { lost: await countRows(restored, all), restored: await countRows(restored, from), edited: 0 }
  const remark =
    'The table is missing from the live database. Copying it back recreates it with its indexes, triggers, privileges and policies'
  const changes = [remark, ...(await describeReferrers(sessions, table, from))]
  for (const name of await listMissingObjects(sessions, table))
    changes.push(`The copy-back is refused unless ${name} is created first`)
  return describeRows(sessions, plan, from, { counts, changes, written: await listWritten() })
}

/** Says how a table without a key gets its rows back. The command needs a dump, which is restored table by table. */
function describeCounting(
  { source, recoveryPoint, restoredTables }: PreviewScope,
  { table, advice }: Extract<TableRestorePlan, { way: 'new table' }>,
): string[] {
  if (!advice) return []
  if (!source || !recoveryPoint || !restoredTables) return [advice]
  return [advice, `To do that: ${formatTableRestoreCommand(source, recoveryPoint, table.name)} --where true`]
}

/** Adds a sample and the constraints that could not be evaluated, or else the reason why the copy-back would fail. */
async function describeRows(
  sessions: TableRestoreSessions,
  plan: TableRestorePlan,
  from: string,
  { counts, changes, written }: Required<Pick<RowsPreview, 'counts' | 'changes' | 'written'>>,
): Promise<RowsPreview> {
  const violations = await findViolations(sessions, plan, from)
  const refusal = describeRefusal(violations)
  if (refusal)
    return {
      counts: { ...counts, restored: 0 },
      changes: [`Copying it back would be refused: ${refusal.reason}. ${refusal.next}`],
    }
  return {
    counts,
    written,
    changes: [...changes, ...describeUnchecked(violations)],
    samples: [await readSampleRows(sessions.restored, plan.table, from)],
  }
}
