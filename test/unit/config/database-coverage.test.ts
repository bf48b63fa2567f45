import { expect, it } from 'vitest'
import { findCoverageGaps } from '../../../src/config/database-coverage.ts'
import { logicalSource } from '../../../src/postgres/dump-config.ts'

const PART = { schemas: ['app'] }

it.each([
  ['a source for some schemas', [PART], true],
  ['a source for some tables', [{ tables: ['app.orders'] }], true],
  ['a server source that selects schemas of it', [{ allDatabases: { settings: { shop: PART } } }], true],
  ['a source that excludes tables by name', [{ excludeTables: ['log'] }], false],
  ['a second source for the whole database', [PART, {}], false],
  ['a server source', [PART, { allDatabases: {} }], false],
  ['a server source that excludes it', [PART, { allDatabases: { exclude: ['sh*'] } }], false],
  ['a source that ignores the rest', [{ ...PART, ignoreDatabases: ['shop'] }], false],
])('decides whether a database is backed up only in part, with %s', (_, entries, isPartial) => {
  const sources = entries.map((entry) => ({
    name: 'first',
    database: 'shop',
    settings: logicalSource.parse({
      driver: 'postgres-logical',
      connection: 'dbname=shop',
      repository: 'hot',
      ...entry,
    }),
  }))
  expect(findCoverageGaps(sources, ['shop'])).toEqual({
    unlisted: [],
    partial: isPartial ? [{ database: 'shop', source: 'first' }] : [],
  })
})
