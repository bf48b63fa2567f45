/**
 * Lists the definitions of a dump object by object, and finds and describes the differences between two such lists.
 * Performs no I/O.
 */
import { hash } from 'node:crypto'
import type { VerificationCheck } from '../../core/records/schemas.ts'
import { describeEntry, type TocEntry } from '../backup/dump-toc.ts'
import { joinTableDefinition, maskStrings, splitTableDefinition } from '../sql/sql-text.ts'
import { sqlPattern, unquoteIdentifier, unquoteKeywords } from '../../core/sql-lexer.ts'

/**
 * One object of a database. An entry of a table also yields its CHECK constraints, and its FORCE ROW LEVEL SECURITY.
 */
interface Definition {
  /** The entry of the archive that creates the object. */
  entry: TocEntry
  kind: string
  /** Names the object for a person, like `index public.orders_day`. Overloaded operators share a label. */
  label: string
  /** Empty if the kind of object has no owner of its own. */
  owner: string
  text: string
}

/** Definitions by a key that is the same in all versions. */
type Definitions = ReadonlyMap<string, Definition>

/** A difference in one object. `definition` is the expected one, or the actual one if it is `unexpected`. */
export interface DefinitionDifference {
  key: string
  type: 'missing' | 'unexpected' | 'text' | 'owner'
  definition: Definition
  actual?: Definition
}

const NON_DEFINITION_KINDS =
  /^(?:ENCODING|STDSTRINGS|SEARCHPATH|SEQUENCE SET|BLOBS?|BLOB METADATA|DATABASE(?: PROPERTIES)?)$| DATA$/

/** The database itself does not count, because a restore may use another name. Large objects count as data. */
export const isDefinition = ({ kind, name }: TocEntry): boolean =>
  !NON_DEFINITION_KINDS.test(kind) &&
  !(/^(?:ACL|COMMENT|SECURITY LABEL)$/.test(kind) && /^(?:DATABASE|LARGE OBJECTS?) /.test(name))

/**
 * pg_dump writes these entries even for the objects of an extension, which belong to the role that restores the dump.
 */
const KINDS_WITHOUT_OWNER = /^(?:ACL|POLICY|ROW SECURITY|SECURITY LABEL)$/

/** The kind of the definition that says that a table's owner is subject to its policies. */
export const FORCED_ROW_SECURITY = 'FORCED ROW SECURITY'

const CHECK_CONSTRAINT = sqlPattern(/^CONSTRAINT (<name>) CHECK /)
const ADDED_CHECK = /^ALTER (?:FOREIGN )?TABLE .+\n {4}ADD (CONSTRAINT [\s\S]*?)(?: NOT VALID)?;$/
const FORCE_STATEMENT = /^ALTER TABLE ONLY .* FORCE ROW LEVEL SECURITY;$/m

/**
 * Splits an entry into its objects. A restore adds a constraint as NOT VALID if existing rows violate it, and pg_dump
 * then prints a CHECK outside of its table. Neither changes the result.
 */
export function splitEntry({ kind, name, sql }: TocEntry): { kind: string; name: string; text: string }[] {
  const text = sql.trim()
  if (kind === 'CHECK CONSTRAINT') return [{ kind, name, text: ADDED_CHECK.exec(text)?.[1] ?? text }]
  if (kind === 'FK CONSTRAINT') return [{ kind, name, text: text.replace(/ NOT VALID;$/, ';') }]
  if (!kind.endsWith('TABLE')) return [{ kind, name, text }]

  const forced = FORCE_STATEMENT.exec(text)?.[0]
  const parts = forced === undefined ? [] : [{ kind: FORCED_ROW_SECURITY, name, text: forced }]
  const rest = text
    .replace(FORCE_STATEMENT, '')
    .replace(/\n\s*\n/g, '\n')
    .trim()
  const table = splitTableDefinition(rest)
  if (!table) return [{ kind, name, text: rest }, ...parts]
  const elements: string[] = []
  for (const element of table.elements) {
    const constraint = CHECK_CONSTRAINT.exec(element)?.[1]
    if (constraint === undefined) elements.push(element)
    else parts.push({ kind: 'CHECK CONSTRAINT', name: `${name} ${unquoteIdentifier(constraint)}`, text: element })
  }
  // A restore puts inherited columns first.
  if (table.tail.startsWith(')\nINHERITS')) elements.sort()
  return [{ kind, name, text: joinTableDefinition({ ...table, elements }) }, ...parts]
}

/** Lists the objects that the entries of an archive define. */
export function listDefinitions(entries: readonly TocEntry[]): Definitions {
  const definitions = entries.filter(isDefinition).flatMap((entry) =>
    splitEntry(entry).map(({ kind, name, text }): Definition => {
      const owner = KINDS_WITHOUT_OWNER.test(kind) ? '' : entry.owner
      return { entry, kind, label: describeEntry({ kind, schema: entry.schema, name }), owner, text }
    }),
  )
  const merge = (group: Definition[]): Definition => {
    const join = (field: 'owner' | 'text', separator: string) =>
      group
        .map((definition) => definition[field])
        .sort()
        .join(separator)
    return { ...(group[0] as Definition), owner: join('owner', ' '), text: join('text', '\n') }
  }
  // The name of a function or a comment contains SQL names.
  const groups = Map.groupBy(definitions, ({ label }) => label.replaceAll('"', ''))
  return new Map(Array.from(groups, ([key, group]) => [key, merge(group)]))
}

/** Returns true if both definitions exist, and their texts differ at most by the quotes around keywords. */
export const hasSameText = (one: Definition | undefined, other: Definition | undefined): boolean =>
  one !== undefined &&
  other !== undefined &&
  (one.text === other.text || unquoteKeywords(one.text) === unquoteKeywords(other.text))

/**
 * Returns the SHA-256 of all definitions, in hexadecimal. It ignores what a restore may change, such as whether a
 * constraint is validated, so equal digests do not guarantee that two dumps create the same objects.
 */
export function hashDefinitions(definitions: Definitions): string {
  const lines = Array.from(definitions, ([key, { owner, text }]) => JSON.stringify([key, owner, unquoteKeywords(text)]))
  return hash('sha256', lines.sort().join('\n'))
}

/** Lists the differences, with missing objects first. */
export function diffDefinitions(expected: Definitions, found: Definitions): DefinitionDifference[] {
  const differences: DefinitionDifference[] = []
  for (const [key, definition] of expected) {
    const actual = found.get(key)
    if (actual && actual.owner !== definition.owner) differences.push({ key, type: 'owner', definition, actual })
    if (!hasSameText(definition, actual))
      differences.push({ key, type: actual ? 'text' : 'missing', definition, actual })
  }
  for (const [key, actual] of found)
    if (!expected.has(key)) differences.push({ key, type: 'unexpected', definition: actual, actual })
  return differences.toSorted((a, b) => Number(b.type === 'missing') - Number(a.type === 'missing'))
}

/**
 * Checks are stored unencrypted. The strings of other kinds, such as a default, a function or a user mapping, can
 * contain a secret.
 */
export const KINDS_WITH_VISIBLE_STRINGS = /CONSTRAINT$|^INDEX$|^POLICY$/
const MAX_TEXT_LENGTH = 300
const MAX_LISTED = 10

/** Returns the lines of `definition` that `other` does not have, on one line. */
function formatOwnLines(definition: Definition, other: Definition | undefined): string {
  const mask = (text: string) => (KINDS_WITH_VISIBLE_STRINGS.test(definition.kind) ? text : maskStrings(text))
  const split = (text = '') =>
    mask(text)
      .split('\n')
      .map((line) => line.trim().replace(/,$/, ''))
  const lines = split(definition.text)
  const otherLines = new Set(split(other?.text).map(unquoteKeywords))
  const own = lines.filter((line) => !otherLines.has(unquoteKeywords(line)))
  const text = (own.length > 0 ? own : lines).join(' ')
  return text.length > MAX_TEXT_LENGTH ? `${text.slice(0, MAX_TEXT_LENGTH)}…` : text
}

function formatSides({ type, definition, actual }: DefinitionDifference): [expected: string, actual: string] {
  if (!actual) return [formatOwnLines(definition, undefined), 'missing']
  if (type === 'unexpected') return ['not in the backup', formatOwnLines(actual, undefined)]
  if (type === 'owner') return [`owned by ${definition.owner}`, `owned by ${actual.owner}`]
  const before = formatOwnLines(definition, actual)
  const after = formatOwnLines(actual, definition)
  return [before, before === after ? `${after} (with another string, which is not shown)` : after]
}

/** Returns the check `definitions`, which names the first differing objects and shows both of their texts. */
export function toDefinitionsCheck(differences: readonly DefinitionDifference[]): VerificationCheck {
  const more = differences.length > MAX_LISTED ? [`and ${differences.length - MAX_LISTED} more`] : []
  const format = (side: 0 | 1) => {
    const listed = differences
      .slice(0, MAX_LISTED)
      .map((difference) => `${difference.definition.label}: ${formatSides(difference)[side]}`)
    return [...listed, ...more].join(' | ') || 'as in the backup'
  }
  return {
    id: 'definitions',
    name: 'definitions',
    ok: differences.length === 0,
    expected: format(0),
    actual: format(1),
  }
}
