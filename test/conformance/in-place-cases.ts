/** The cases of the in-place conformance suite: every sample source, and the commit paths that no sample takes. */
import { readdir, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { openEvents } from '../../scripts/sources/events.ts'
import { openFiles } from '../../scripts/sources/files.ts'
import { dropDatabase } from '../../src/postgres/restore/database-swap.ts'
import { queryColumn } from '../../src/postgres/connection/client.ts'
import { createPhysicalSource } from '../support/physical.ts'
import { ALL_SAMPLES } from '../support/sources/index.ts'
import type { InPlaceCase, InPlaceSample } from './in-place.ts'

/** By default, a sample is named after its driver and its commit is atomic. */
const OVERRIDES: Readonly<Record<string, Partial<InPlaceCase>>> = {
  bucket: { isAtomic: false, hasCommitJournal: true },
  command: { isAtomic: false, hasCommitJournal: true },
  // A whole event store takes the same commit path as any other database.
  events: { driver: 'postgres-logical', open: openEventStore },
  nats: { isAtomic: false },
  qdrant: { isAtomic: false },
  temporal: { isAtomic: false, options: { mode: 'replace' } },
  vault: { hasCommitJournal: true },
}

export const IN_PLACE_CASES: readonly InPlaceCase[] = [
  // FalkorDB has the same driver as Redis.
  ...Object.entries(ALL_SAMPLES)
    .filter(([name]) => name !== 'falkordb')
    .map(([name, load]) => ({
      name,
      driver: name,
      isAtomic: true,
      open: async (dir: string) => (await load())(dir),
      ...OVERRIDES[name],
    })),
  { name: 'files, file by file', driver: 'files', isAtomic: false, open: openFilesWithExcludedFile },
  // Both engines have the same commit.
  { name: 'postgres-physical', driver: 'postgres-physical', isAtomic: true, open: openCluster },
]

type TestFile = 'postgres' | 'clustered' | 'other'

function chooseFile(driver: string): TestFile {
  if (driver.startsWith('postgres-')) return 'postgres'
  return ['raft-cluster', 'nats', 'temporal'].includes(driver) ? 'clustered' : 'other'
}

/** Lists the cases of one of the three test files, which run in parallel. */
export const listCases = (file: TestFile): InPlaceCase[] =>
  IN_PLACE_CASES.filter(({ driver }) => chooseFile(driver) === file)

/** The excluded file must stay, so the driver cannot replace the directory as a whole. */
async function openFilesWithExcludedFile(dir: string): Promise<InPlaceSample> {
  const sample = await openFiles(dir)
  await writeFile(join(String(sample.config['root']), 'upload.tmp'), 'excluded')
  return sample
}

/** Drops the replaced databases, whose names would collide if two restores commit in the same second. */
async function openEventStore(dir: string): Promise<InPlaceSample> {
  const sample = await openEvents(dir)
  const server = sample.env['EVENTS_DSN'] ?? ''
  return {
    ...sample,
    async change() {
      const kept = await queryColumn(server, `select datname::text from pg_database where datname ~ '_pre_restore_'`)
      for (const name of kept) await dropDatabase(server, name)
      await sample.change()
    },
  }
}

async function openCluster(): Promise<InPlaceSample> {
  const { cluster, config, destroy } = await createPhysicalSource({ live: true })
  await cluster.query(`create table orders (note text); insert into orders values ('before')`)
  const isLeftover = (name: string) =>
    name.startsWith('data.') && name !== 'data.log' && !name.startsWith('data.before-')
  return {
    driver: 'postgres-physical',
    config: { ...config, connection: '${env:CLUSTER_DSN}' },
    env: { CLUSTER_DSN: cluster.connection() },
    contents: async () => JSON.stringify(await cluster.query('select note from orders order by 1')),
    change: async () => void (await cluster.query(`insert into orders values ('after')`)),
    leftovers: async () => (await readdir(dirname(cluster.dataDir))).filter(isLeftover),
    close: destroy,
  }
}
