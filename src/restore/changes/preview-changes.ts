/** Predicts what undoing a change set would do to each table. Only reads the live database. */
import pg from 'pg'
import type { RestoredTable } from '../../contract/results.ts'
import type { SampleRows } from '../../contract/table-preview.ts'
import { errors } from '../../core/errors.ts'
import type { TableRestoreSessions } from '../../postgres/restore/restore-sessions.ts'
import type { Client } from '../../postgres/restore/session-queries.ts'
import type { MergePlan } from '../tables/choose-strategy.ts'
import type { WrittenValues } from '../tables/find-large-objects.ts'
import { readSampleRows } from '../tables/sample-rows.ts'
import { describeRefusal, describeUnchecked, findViolations } from '../tables/violations.ts'
import { expandFieldsSql, findChanges, listPositions } from './change-set.ts'
import { countDecisions, listConflicts } from './conflicts.ts'
import { buildDecisionSteps, type RepairedTable } from './decide-changes.ts'
import {
  describeRepairedTables,
  findLostPartitions,
  listWrittenValues,
  type RepairScope,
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
  const tables = await describeRepairedTables(live, scope.changeSet, plans)
  const { steps, unchecked } = buildDecisionSteps(tables)
  await restored.query('begin')
  for (const table of tables) await stageChanges(restored, table)
  await runSteps(restored, steps, lookUpRemotely(sessions)).catch((error: unknown) => {
    // The message of a data exception can quote a value, which must not reach the history of the run.
    if (!(error instanceof pg.DatabaseError) || !error.code?.startsWith('22')) throw error
    throw errors.sourceUnfit(`An old key or unique value does not fit its live type (SQLSTATE ${error.code})`, {
      next: 'give the type its old definition',
    })
  })

  return Array.fromAsync(plans, async (plan) => {
    const table = tables.find(({ changes }) => changes === findChanges(scope.changeSet, plan.target)) as RepairedTable
    const { rowChanges, reasons } = await countDecisions(restored, table)
    const changes = reasons ? [`Conflicts stay as they are (${reasons})`] : []
    const conflicts = await listConflicts(restored, table, scope.dir)
    if (rowChanges.returned + rowChanges.reverted + rowChanges.removed === 0)
      return { plan, rowChanges, changes, samples: conflicts, written: [], isUnchanged: true as const }

    // Only a constraint that is newer than the old rows can refuse an old row.
    const written = `${table.decided} s where s.action in ('insert', 'update')`
    const targets = table.changes.from ?? selectOldValues(table.changes, plan.table, 's.target', written)
    const violations = await findViolations(sessions, plan, targets, { isRevert: scope.revert !== undefined })
    const refusal = describeRefusal(violations)
    const indexes = table.indexes.flatMap(({ name }) =>
      unchecked.includes(name) ? { name: `the index ${name}`, rows: undefined } : [],
    )
    if (refusal) {
      const nothing = { ...rowChanges, returned: 0, reverted: 0, removed: 0 }
      return {
        plan,
        rowChanges: nothing,
        changes: [`Copying it back would be refused: ${refusal.reason}. ${refusal.next}`],
        samples: [],
        written: [],
      }
    }
    changes.push(...describeUnchecked([...violations, ...indexes]))
    const partitions = await findLostPartitions(sessions, table, plan)
    if (partitions)
      changes.push(
        `${partitions.description}. The copy-back is refused if these rows fit no partition other than a default`,
      )

    const triggers = hasBypassedTriggers(tables, !scope.changeSet.isPartial) ? [] : plan.existing.triggers
    return {
      plan,
      rowChanges,
      changes,
      triggers: triggers.length > 0 ? triggers : undefined,
      samples: [...(await readSamples(restored, table)), ...conflicts],
      written: listWrittenValues(table, plan.table),
    }
  })
}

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
