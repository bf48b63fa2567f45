/** Keeps the rows of a dropped table from returning to newer rows that have taken the keys of their parents. */
import { errors } from '../../core/errors.ts'
import { plural } from '../../core/format.ts'
import { countRows, type TableRestoreSessions } from '../../postgres/restore/restore-sessions.ts'
import { INTO_HINT } from '../tables/choose-strategy.ts'
import { listOutgoingKeys } from '../tables/related-tables.ts'
import { findTable, pickColumns, type TableInfo } from '../tables/table-info.ts'
import { buildFieldsDigestSql, buildFieldsSql } from './captured-changes.ts'
import { type ChangeSet, digestFieldsSql, findChanges, listPositions } from './change-set.ts'
import { buildDecisionSteps, describeRepairedTable } from './decide-changes.ts'
import { lookUpRemotely, runSteps, stageChanges } from './run-decisions.ts'

/**
 * Checks the parents of a table that is to be created. Its foreign keys do not exist yet, so no guard covers them.
 *
 * @param from - The rows that return, as a FROM clause with the alias `t` that ends in a WHERE condition.
 * @throws SOURCE_UNFIT if the mistake has deleted the parent of a row, and another row has that key now.
 */
export async function requireSameParents(
  sessions: TableRestoreSessions,
  { changeSet }: { changeSet?: ChangeSet },
  table: TableInfo,
  from: string,
): Promise<void> {
  const { restored, live } = sessions
  for (const { parent, columns, referencedColumns } of changeSet ? await listOutgoingKeys(restored, table.name) : []) {
    const changes = changeSet && findChanges(changeSet, parent)
    const existing = changes && (await findTable(live, parent))
    if (!existing || pickColumns(existing, changes.columns).length < changes.columns.length) continue

    const side = await describeRepairedTable(live, { changes, existing, isIncluded: false })
    await restored.query('begin')
    await stageChanges(restored, side)
    await runSteps(restored, buildDecisionSteps([side]).steps, lookUpRemotely(sessions))
    const taken = `select ${digestFieldsSql('o.before', listPositions(changes, referencedColumns))} from ${side.decided} o
      where o.after is null and o.old_address is not null and not o.is_done`
    const count = await countRows(
      restored,
      `${from} and ${buildFieldsDigestSql(buildFieldsSql(columns))} in (${taken})`,
    )
    if (count > 0)
      throw errors.sourceUnfit(
        `Cannot create ${table.name}: ${plural(count, 'row')} would refer to newer rows of ${parent}, which have taken the keys of their parents`,
        {
          object: table.name,
          next: `remove those rows of ${parent}, or create ${table.name} empty, so that these rows are listed as conflicts. ${INTO_HINT}`,
        },
      )
  }
}
