import { createHash } from 'node:crypto'
import { sameArrays } from '../postgres-common/schema-hash.ts'
import type { Entry } from './archive-head.ts'

export interface Definitions {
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

export function definitionsOf(entries: readonly Entry[]): Definitions {
  const defined = entries.filter(isDefinition)
  return {
    schema: schemaOf(defined.flatMap(withChecksApart)),
    formerSchema: schemaOf(defined),
    sequences: sequencesOf(entries),
    increments: incrementsOf(entries),
    heirs: entries.flatMap(({ kind, sql }) => (kind === 'TABLE' && HEIR.exec(sql)?.[1]) || []),
  }
}

type Definition = Pick<Entry, 'kind' | 'schema' | 'name' | 'owner' | 'sql'>

function schemaOf(definitions: readonly Definition[]): string {
  const statements = definitions.map(({ kind, schema, name, owner, sql }) =>
    digestOf([kind, schema, name, owner, normalised(sql, kind === 'TABLE' && HEIR.test(sql))]),
  )
  return statements.length === 0 ? '' : digestOf(statements.sort())
}

const CHECK_INSIDE = /,\n {4}(CONSTRAINT (?:"(?:[^"]|"")+"|\S+) CHECK [\s\S]*?)(?=,\n {4}CONSTRAINT |\n\))/g
const CHECK_ADDED = /^ALTER TABLE (.+)\n {4}ADD (CONSTRAINT [\s\S]*) NOT VALID;\n$/

/**
 * Splits CHECK constraints into separate definitions. A constraint that existing rows violate is restored as NOT VALID, and pg_dump then
 * prints it after its table instead of inside it.
 */
function withChecksApart(definition: Definition): Definition[] {
  const { kind, sql } = definition
  const check = ([table = '', text = '']: (string | undefined)[]) => ({ ...definition, kind: 'CHECK', name: table, sql: text })
  const added = kind === 'CHECK CONSTRAINT' && CHECK_ADDED.exec(sql)
  if (added) return [check(added.slice(1))]
  const table = kind === 'TABLE' && /^CREATE (?:UNLOGGED )?TABLE (.+) \($/m.exec(sql)?.[1]
  if (!table) return [definition]
  const inside = [...sql.matchAll(CHECK_INSIDE)].map(([, text]) => check([table, text]))
  return [{ ...definition, sql: sql.replace(CHECK_INSIDE, '') }, ...inside]
}

const digestOf = (parts: readonly string[]): string => createHash('sha256').update(JSON.stringify(parts)).digest('hex')

const NOT_DEFINED = new Set([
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
function isDefinition({ kind, name }: Entry): boolean {
  return !NOT_DEFINED.has(kind) && !/^DATABASE( PROPERTIES)?$/.test(kind) && !(ABOUT.has(kind) && /^(DATABASE|LARGE OBJECTS?) /.test(name))
}
const ABOUT = new Set(['ACL', 'COMMENT', 'SECURITY LABEL'])

const HEIR = /^CREATE (?:UNLOGGED )?TABLE (.+) \($[\s\S]*^INHERITS \(/m

function normalised(sql: string, anyOrder: boolean): string {
  // A foreign key that existing rows violate is restored as NOT VALID.
  const lines = sql.split('\n').map((line) => sameArrays(line.trimEnd()).replace(/( FOREIGN KEY .*) NOT VALID;$/, '$1;'))
  if (anyOrder)
    return lines
      .map((line) => line.replace(/,$/, ''))
      .sort()
      .join('\n')
  return lines.filter((line) => line !== '').join('\n')
}

function sequencesOf(entries: readonly Entry[]): Definitions['sequences'] {
  const found = entries.flatMap(({ kind, sql }): [string, Definitions['sequences'][string]][] => {
    if (kind !== 'SEQUENCE SET') return []
    const [, name, last = '', called] = SET.exec(sql) ?? []
    if (name === undefined) throw new Error(`the archive sets a sequence in an unknown way: ${sql}`)
    return [[name.replaceAll("''", "'"), { last, called: called === 'true' }]]
  })
  return Object.fromEntries(found.sort(([a], [b]) => (a < b ? -1 : 1)))
}

const SET = /setval\('((?:[^']|'')+)', (-?\d+), (true|false)\)/

function incrementsOf(entries: readonly Entry[]): Definitions['increments'] {
  return Object.fromEntries(
    entries.flatMap(({ kind, sql }) => {
      const [, name, increment] = (kind === 'SEQUENCE' && MADE.exec(sql)) || []
      return name !== undefined && increment !== undefined ? [[name, increment]] : []
    }),
  )
}

/** Matches a standalone sequence or the sequence of an identity column. */
const MADE = /^(?:CREATE (?:UNLOGGED )?SEQUENCE|\s+SEQUENCE NAME) (.+)$[\s\S]*?^\s+INCREMENT BY (-?\d+)$/m
