import { quoteIdentifier } from '../postgres-common/sql.ts'
import type { TocEntry } from './archive-head.ts'
import type { RestoreRejection } from './refused.ts'
import type { RejectedDefinition, MissingObject } from './second-pass.ts'

/**
 * Matches rejected statements to their TOC entries. `again` has the definitions to retry, and `unknown` has the errors that match no entry.
 */
export function matchRejectedDefinitions(
  entries: readonly TocEntry[],
  refused: readonly RestoreRejection[],
): { again: RejectedDefinition[]; unknown: MissingObject[] } {
  const bySql = new Map(entries.map((entry) => [entry.sql.trim(), entry]))
  const again = new Map<TocEntry, RejectedDefinition>()
  const unknown: MissingObject[] = []
  for (const { statement, error } of refused) {
    if (statement === undefined) continue
    const entry = bySql.get(statement)
    if (entry) again.set(entry, { entry, error, statement: statementWithOwner(entry) })
    else if (!(SETS_OWNER.test(statement) && MISSING_OBJECT.test(error))) unknown.push({ statement, error })
  }
  return { again: [...again.values()], unknown }
}

const SETS_OWNER = /^ALTER .* OWNER TO /s
const MISSING_OBJECT = /^(?!role ).* (?:does not exist|is only a shell)/
const DROP_OWNED_OBJECT =
  /^DROP ((?:AGGREGATE|COLLATION|CONVERSION|DOMAIN|EVENT TRIGGER|FOREIGN|FUNCTION|MATERIALIZED VIEW|OPERATOR|PROCEDURAL LANGUAGE|PROCEDURE|PUBLICATION|SCHEMA|SEQUENCE|SERVER|STATISTICS|SUBSCRIPTION|TABLE|TEXT SEARCH|TYPE|VIEW) .*?)(?: CASCADE)?;\s*$/s

/** Appends ALTER … OWNER TO, as pg_restore does. An archive does not store that statement. */
function statementWithOwner({ sql, drop = '', owner }: TocEntry): string {
  const object = DROP_OWNED_OBJECT.exec(drop)?.[1]
  return object === undefined || owner === '' ? sql.trim() : `${sql.trim()}\nALTER ${object} OWNER TO ${quoteIdentifier(owner)};`
}
