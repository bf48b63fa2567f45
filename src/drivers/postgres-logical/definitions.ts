import { createHash } from 'node:crypto'
import { normaliseArrayCasts } from '../postgres-common/schema-hash.ts'
import type { TocEntry } from './archive-head.ts'

export interface SchemaStats {
  /** SHA-256 of the definitions, stable across a dump and restore. Empty for a data-only archive. */
  schema: string
  /** The hash as older recovery points recorded it, with CHECK constraints left where pg_dump prints them. */
  formerSchema: string
  /** Sequence state by SQL name. */
  sequences: Record<string, { last: string; called: boolean }>
  /** Sequence increments by SQL name. They come from the definitions, not from the data. */
  increments: Record<string, string>
  /** SQL names of the tables that use INHERITS. A restore may move the inherited columns to the front. */
  heirs: string[]
}

export function measureSchema(entries: readonly TocEntry[]): SchemaStats {
  const defined = entries.filter(isDefinition)
  return {
    schema: hashDefinitions(defined.flatMap(splitCheckConstraints)),
    formerSchema: hashDefinitions(defined),
    sequences: parseSequenceValues(entries),
    increments: parseSequenceIncrements(entries),
    heirs: entries.flatMap(({ kind, sql }) => (kind === 'TABLE' && INHERITING_TABLE.exec(sql)?.[1]) || []),
  }
}

type Definition = Pick<TocEntry, 'kind' | 'schema' | 'name' | 'owner' | 'sql'>

function hashDefinitions(definitions: readonly Definition[]): string {
  const statements = definitions.map(({ kind, schema, name, owner, sql }) =>
    hashStrings([kind, schema, name, owner, normaliseDefinition(sql, kind === 'TABLE' && INHERITING_TABLE.test(sql))]),
  )
  return statements.length === 0 ? '' : hashStrings(statements.sort())
}

const CHECK_INSIDE = /,\n {4}(CONSTRAINT (?:"(?:[^"]|"")+"|\S+) CHECK [\s\S]*?)(?=,\n {4}CONSTRAINT |\n\))/g
const CHECK_ADDED = /^ALTER TABLE (.+)\n {4}ADD (CONSTRAINT [\s\S]*) NOT VALID;\n$/

/**
 * Splits CHECK constraints into separate definitions. A constraint that existing rows violate is restored as NOT VALID, and pg_dump then
 * prints it after its table instead of inside it.
 */
function splitCheckConstraints(definition: Definition): Definition[] {
  const { kind, sql } = definition
  const check = ([table = '', text = '']: (string | undefined)[]) => ({ ...definition, kind: 'CHECK', name: table, sql: text })
  const added = kind === 'CHECK CONSTRAINT' && CHECK_ADDED.exec(sql)
  if (added) return [check(added.slice(1))]
  const table = kind === 'TABLE' && /^CREATE (?:UNLOGGED )?TABLE (.+) \($/m.exec(sql)?.[1]
  if (!table) return [definition]
  const inside = [...sql.matchAll(CHECK_INSIDE)].map(([, text]) => check([table, text]))
  return [{ ...definition, sql: sql.replace(CHECK_INSIDE, '') }, ...inside]
}

const hashStrings = (parts: readonly string[]): string => createHash('sha256').update(JSON.stringify(parts)).digest('hex')

const NON_DEFINITION_KINDS = new Set([
  'ENCODING',
  'STDSTRINGS',
  'SEARCHPATH',
  'TABLE DATA',
  'SEQUENCE SET',
  'MATERIALIZED VIEW DATA',
  'STATISTICS DATA',
  'BLOB',
  'BLOBS',
  'BLOB METADATA',
])

/** Excludes the database itself, which may be restored under another name, and large objects, which count as data. */
function isDefinition({ kind, name }: TocEntry): boolean {
  return (
    !NON_DEFINITION_KINDS.has(kind) &&
    !/^DATABASE( PROPERTIES)?$/.test(kind) &&
    !(METADATA_KINDS.has(kind) && /^(DATABASE|LARGE OBJECTS?) /.test(name))
  )
}
const METADATA_KINDS = new Set(['ACL', 'COMMENT', 'SECURITY LABEL'])

const INHERITING_TABLE = /^CREATE (?:UNLOGGED )?TABLE (.+) \($[\s\S]*^INHERITS \(/m

function normaliseDefinition(sql: string, anyOrder: boolean): string {
  // A foreign key that existing rows violate is restored as NOT VALID.
  const lines = sql.split('\n').map((line) => normaliseArrayCasts(line.trimEnd()).replace(/( FOREIGN KEY .*) NOT VALID;$/, '$1;'))
  if (anyOrder)
    return lines
      .map((line) => line.replace(/,$/, ''))
      .sort()
      .join('\n')
  return lines.filter((line) => line !== '').join('\n')
}

function parseSequenceValues(entries: readonly TocEntry[]): SchemaStats['sequences'] {
  const found = entries.flatMap(({ kind, sql }): [string, SchemaStats['sequences'][string]][] => {
    if (kind !== 'SEQUENCE SET') return []
    const [, name, last = '', called] = SETVAL.exec(sql) ?? []
    if (name === undefined) throw new Error(`the archive sets a sequence in an unknown way: ${sql}`)
    return [[name.replaceAll("''", "'"), { last, called: called === 'true' }]]
  })
  return Object.fromEntries(found.sort(([a], [b]) => (a < b ? -1 : 1)))
}

const SETVAL = /setval\('((?:[^']|'')+)', (-?\d+), (true|false)\)/

function parseSequenceIncrements(entries: readonly TocEntry[]): SchemaStats['increments'] {
  return Object.fromEntries(
    entries.flatMap(({ kind, sql }) => {
      const [, name, increment] = (kind === 'SEQUENCE' && SEQUENCE_DEFINITION.exec(sql)) || []
      return name !== undefined && increment !== undefined ? [[name, increment]] : []
    }),
  )
}

/** Matches a standalone sequence or the sequence of an identity column. */
const SEQUENCE_DEFINITION = /^(?:CREATE (?:UNLOGGED )?SEQUENCE|\s+SEQUENCE NAME) (.+)$[\s\S]*?^\s+INCREMENT BY (-?\d+)$/m
