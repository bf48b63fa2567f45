import { identifier } from '../postgres-common/sql.ts'
import type { Entry } from './archive-head.ts'
import type { Refused } from './refused.ts'
import type { Definition, Lacking } from './second-pass.ts'

/**
 * Matches rejected statements to their TOC entries. `again` has the definitions to retry, and `unknown` has the errors that match no entry.
 */
export function refusedDefinitions(entries: readonly Entry[], refused: readonly Refused[]): { again: Definition[]; unknown: Lacking[] } {
  const bySql = new Map(entries.map((entry) => [entry.sql.trim(), entry]))
  const again = new Map<Entry, Definition>()
  const unknown: Lacking[] = []
  for (const { statement, error } of refused) {
    if (statement === undefined) continue
    const entry = bySql.get(statement)
    if (entry) again.set(entry, { entry, error, statement: withOwner(entry) })
    else if (!(SETS_OWNER.test(statement) && NO_OBJECT.test(error))) unknown.push({ statement, error })
  }
  return { again: [...again.values()], unknown }
}

const SETS_OWNER = /^ALTER .* OWNER TO /s
const NO_OBJECT = /^(?!role ).* (?:does not exist|is only a shell)/
const OWNED =
  /^DROP ((?:AGGREGATE|COLLATION|CONVERSION|DOMAIN|EVENT TRIGGER|FOREIGN|FUNCTION|MATERIALIZED VIEW|OPERATOR|PROCEDURAL LANGUAGE|PROCEDURE|PUBLICATION|SCHEMA|SEQUENCE|SERVER|STATISTICS|SUBSCRIPTION|TABLE|TEXT SEARCH|TYPE|VIEW) .*?)(?: CASCADE)?;\s*$/s

/** Appends ALTER … OWNER TO, as pg_restore does. An archive does not store that statement. */
function withOwner({ sql, drop = '', owner }: Entry): string {
  const object = OWNED.exec(drop)?.[1]
  return object === undefined || owner === '' ? sql.trim() : `${sql.trim()}\nALTER ${object} OWNER TO ${identifier(owner)};`
}
