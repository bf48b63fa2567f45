/** Two databases for copy-back tests: `copy` holds the original state, and `live` holds the state after a mistake. */
import { randomUUID } from 'node:crypto'
import { join } from 'node:path'
import { afterAll, beforeAll, beforeEach } from 'vitest'
import { type Cluster, type ClusterOptions, createCluster } from '../../scripts/toolbox/postgres.ts'
import { copyTablesBack, type CopyTablesOptions } from '../../src/restore/tables/copy-tables.ts'
import { previewTables } from '../../src/restore/tables/preview.ts'
import { resolveRevertedColumns, saveRevert, toChangeSet } from '../../src/restore/tables/revert.ts'
import { findTable, type TableInfo } from '../../src/restore/tables/table-info.ts'
import { withRestoredSession } from '../../src/postgres/restore/restore-sessions.ts'

export let cluster: Cluster

export function useDatabases(options: ClusterOptions = {}): void {
  beforeAll(async () => {
    cluster = await createCluster({ ...options, settings: { autovacuum: 'off', ...options.settings } })
    await cluster.query('create role app; create role reader; create role backup login in role pg_read_all_data')
  })
  afterAll(async () => cluster?.destroy())
  beforeEach(async () => {
    for (const name of ['copy', 'live']) await cluster.query(`drop database if exists ${name} with (force)`)
    await cluster.query('create database copy strategy file_copy')
  })
}

export const live = (sql: string) => cluster.query(sql, 'live')
export const values = async (sql: string) => (await live(sql)).map((row) => Object.values(row).join(' '))

export async function mistake(before: string, after: string): Promise<void> {
  await cluster.query(before, 'copy')
  await cluster.query('create database live template copy strategy file_copy')
  await live(after)
}

export const newReceipt = (): string => join(cluster.socketDir, randomUUID())

export const orderOf = (tables: string[], more: Partial<CopyTablesOptions> = {}): CopyTablesOptions => ({
  ...{
    restored: cluster.connection('copy'),
    live: async () => cluster.connection('live'),
    suffix: '0a1b2c',
    tables,
    triggers: true,
  },
  binDir: cluster.binDir,
  dir: newReceipt(),
  ...{ signal: new AbortController().signal, receipt: newReceipt(), beforeCommit: async () => {}, ...more },
})

export const copyBack = (tables: string | string[], more?: Partial<CopyTablesOptions>) =>
  copyTablesBack(orderOf([tables].flat(), more))

/** Saves the difference that `update t set …` makes to the original state, as a restore with `--revert` would. */
export async function prepareRevert(assignments: string, columns: string[]) {
  await cluster.query(`create table wrong as table t; update wrong set ${assignments}`, 'copy')
  return withRestoredSession(cluster.connection('copy'), new AbortController().signal, async (restored) => {
    const table = (await findTable(restored, 't')) as TableInfo
    const names = await resolveRevertedColumns(restored, table, columns)
    const path = await saveRevert(restored, names, { before: 'public.t t', after: 'public.wrong t' }, newReceipt())
    const revert = { ...names, path, table: 'public.t' }
    return { revert, changeSet: await toChangeSet(restored, table, revert, newReceipt()), mayChangeRows: true }
  })
}

export const previewNamedTables = (...names: string[]) => previewTables(orderOf(names), names)
export const previewDependents = async (name: string) =>
  (await previewTables(orderOf([name], { dependents: 'with' }), [name])).dependents
export const previewWith = (name: string, more?: Partial<CopyTablesOptions>) =>
  previewTables(orderOf([name], more), [name])

/** Returns the preview of one table as text: the counts, the remarks and the triggers. */
export async function preview(name: string, more?: Partial<CopyTablesOptions>) {
  const [table] = (await previewWith(name, more)).tables
  const { counts, rowChanges, changes = [], triggers = [] } = table ?? {}
  const numbers = counts ? [`${counts.restored} of ${counts.lost} come back, ${counts.edited} edited`] : []
  if (rowChanges) numbers.push(`${rowChanges.reverted} change back, ${rowChanges.conflicts} in conflict`)
  return table && [...numbers, ...changes, ...triggers.map((trigger) => `fires ${trigger}`)].join('\n')
}
