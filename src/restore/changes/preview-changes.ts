/** Predicts what undoing a change set would do to each table. Only reads the live database. */
import pg from 'pg'
import type { RestoredTable } from '../../contract/results.ts'
import type { SampleRows } from '../../contract/table-preview.ts'
import { errors } from '../../core/errors.ts'
import type { TableRestoreSessions } from '../../postgres/restore/restore-sessions.ts'
import { type Client, queryColumn, queryValue } from '../../postgres/restore/session-queries.ts'
import type { MergePlan } from '../tables/choose-strategy.ts'
import type { WrittenValues } from '../tables/find-large-objects.ts'
import { readSampleRows } from '../tables/sample-rows.ts'
import { describeRefusal, describeUnchecked, findTypeViolations, findViolations } from '../tables/violations.ts'
import { expandFieldsSql, listPositions } from './change-set.ts'
import { countDecisions, listConflicts } from './conflicts.ts'
import { buildDecisionSteps, type RepairedTable } from './decide-changes.ts'
import {
  describeRepairedTables,
  findLostPartitions,
  listWrittenValues,
  type RepairScope,
  selectOldRows,
  selectOldValues,
} from './plan-repair.ts'
import { lookUpRemotely, runSteps, stageChanges } from './run-decisions.ts'
import { hasBypassedTriggers } from './write-statements.ts'

/** The prediction for one table. `written` is valid until the sessions end. */
export interface ChangesPreview extends Pick<RestoredTable, 'rowChanges' | 'isUnchanged' | 'triggers'> {
  plan: MergePlan
  changes: string[]
  samples: SampleRows[]
  written: WrittenValues[]
}

/**
 * Decides about the rows of all tables together, as a copy-back of exactly these tables would.
 *
 * @throws SOURCE_UNFIT if a value does not fit its live type.
 */
export async function previewChangeSet(
  sessions: TableRestoreSessions,
  scope: RepairScope & { dir: string },
  plans: readonly MergePlan[],
): Promise<ChangesPreview[]> {
  const { restored, live } = sessions
  const all = await describeRepairedTables(live, scope.changeSet, plans)
  const findRepaired = (plan: MergePlan) => all.find(({ existing }) => existing === plan.existing) as RepairedTable
  await restored.query('begin')
  for (const table of all) await stageChanges(restored, table)

  // The live server cannot even search for a value that its type refuses.
  const refused: ChangesPreview[] = []
  for (const plan of plans) {
    const refusal = describeRefusal(
      await findTypeViolations(sessions, plan, selectOldRows(findRepaired(plan), plan.table)),
    )
    if (refusal) refused.push(toRefused(plan, refusal))
  }
  const tables = all.filter((table) => !refused.some(({ plan }) => findRepaired(plan) === table))
  const { steps, unchecked } = buildDecisionSteps(tables)
  await runSteps(restored, steps, lookUpRemotely(sessions)).catch((error: unknown) => {
    // The message of a data exception can quote a value, which must not reach the history of the run.
    if (!(error instanceof pg.DatabaseError) || !error.code?.startsWith('22')) throw error
    throw errors.sourceUnfit(`An old key or unique value does not fit its live type (SQLSTATE ${error.code})`, {
      next: 'give the type its old definition',
    })
  })

  const isBypassed = hasBypassedTriggers(tables, !scope.changeSet.isPartial)
  const decided = await Array.fromAsync(
    plans.filter((plan) => tables.includes(findRepaired(plan))),
    async (plan) => ({
      ...(await describeDecisions(sessions, scope, plan, findRepaired(plan), unchecked)),
      triggers: isBypassed || plan.existing.triggers.length === 0 ? undefined : plan.existing.triggers,
    }),
  )
  return [...refused, ...decided]
}

const toRefused = (plan: MergePlan, { reason, next }: { reason: string; next: string }): ChangesPreview => ({
  plan,
  rowChanges: { returned: 0, reverted: 0, removed: 0, conflicts: 0 },
  changes: [`Copying it back would be refused: ${reason}. ${next}`],
  samples: [],
  written: [],
})

/** Counts the decided rows of a table, and checks them against its other constraints. */
async function describeDecisions(
  sessions: TableRestoreSessions,
  { revert, dir }: RepairScope & { dir: string },
  plan: MergePlan,
  table: RepairedTable,
  uncheckedIndexes: readonly string[],
): Promise<ChangesPreview> {
  const { restored, live } = sessions
  const { rowChanges, reasons } = await countDecisions(restored, table)
  const changes = reasons ? [`Conflicts stay as they are (${reasons})`] : []
  const conflicts = await listConflicts(restored, table, dir)
  if (rowChanges.returned + rowChanges.reverted + rowChanges.removed === 0)
    return { plan, rowChanges, changes, samples: conflicts, written: [], isUnchanged: true }

  const written = `${table.decided} s where s.action in ('insert', 'update')`
  const targets = table.changes.from ?? selectOldValues(table.changes, plan.table, 's.target', written)
  const violations = await findViolations(sessions, plan, targets, { isRevert: revert !== undefined })
  const refusal = describeRefusal(violations)
  if (refusal) return toRefused(plan, refusal)

  // A revert from dumps lacks the other columns that a check may need. Under a newer index, old rows may collide.
  const unchecked = revert ? await queryColumn(live, COLUMN_CHECKS_SQL, plan.existing.tree, table.changes.changed) : []
  for (const { name, isPlain } of table.indexes) {
    const isNewer = !isPlain && (await queryValue<boolean>(restored, 'select to_regclass($1) is null', name))
    if (isNewer || uncheckedIndexes.includes(name)) unchecked.push(`the index ${name}`)
  }
  changes.push(...describeUnchecked([...violations, ...unchecked.map((name) => ({ name, rows: undefined }))]))

  const partitions = await findLostPartitions(sessions, table, plan)
  if (partitions)
    changes.push(
      `${partitions.description}. The copy-back is refused if these rows fit no partition other than a default`,
    )
  const samples = [...(await readSamples(restored, table)), ...conflicts]
  return { plan, rowChanges, changes, samples, written: listWrittenValues(table, plan.table) }
}

/** Query for the check constraints on the columns `$2` of the tables `$1`. */
const COLUMN_CHECKS_SQL = `select distinct 'the check ' || quote_ident(conname) from pg_constraint join pg_attribute on attrelid = conrelid
  where conrelid = any($1::regclass[]) and contype = 'c' and attnum = any(conkey) and quote_ident(attname) = any($2) order by 1`

/** Reads a few of the rows that return, of the values that go back, and of the rows that are removed. */
async function readSamples(restored: Client, { changes, existing, decided }: RepairedTable): Promise<SampleRows[]> {
  const read = (names: readonly string[], from: string) => {
    const columns = names.map((name) => ({ name, virtualExpression: null }))
    return readSampleRows(restored, { name: existing.name, columns, keys: [changes.key] }, from)
  }
  const withAction = (action: string) => `${decided} s where s.action = '${action}'`

  const pairs = listPositions(changes, changes.changed).flatMap((at, index) => [
    { sql: `s.target[${at}]`, label: `${changes.changed[index]} to restore` },
    { sql: `s.current[${at}]`, label: `${changes.changed[index]} to replace` },
  ])
  const keys = listPositions(changes, changes.key).map((at, index) => `s.current[${at}] as ${changes.key[index]}`)
  const names = pairs.map((_, index) => `holdfast_${index}`)
  const values = [...keys, ...pairs.map(({ sql }, index) => `${sql} as ${names[index]}`)]
  const reverted = await read(names, `(select ${values.join(', ')} from ${withAction('update')}) t`)

  const samples: SampleRows[] = [
    await read(changes.columns, expandFieldsSql(changes, 's.target', withAction('insert'))),
    { ...reverted, columns: reverted.columns.map((name) => pairs[names.indexOf(name)]?.label ?? name) },
    { ...(await read(changes.columns, expandFieldsSql(changes, 's.current', withAction('remove')))), kind: 'removed' },
  ]
  return samples.filter(({ rows }) => rows.length > 0)
}
