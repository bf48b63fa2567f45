/** The large sources of the memory benchmarks. Their sizes follow `--stream`. */
import { join } from 'node:path'
import { createCluster } from '../toolbox/postgres.ts'
import { type Bench, raceWithAbort } from './bench.ts'
import { addFiles, fillFolder } from './folder.ts'
import { DATABASE } from './names.ts'

export interface MemoryWorkload {
  /** Describes the source, like "a dump of 5 GB". */
  label: string
  /** The source's driver and the driver's settings, as in holdfast.yaml. */
  source: object
  /** Changes a small part of the data, between the full backup and the delta. */
  change(): Promise<unknown>
}

/** A command that writes incompressible data. The first 1 % differs in every backup. */
export async function createStreamWorkload({ stream }: Bench): Promise<MemoryWorkload> {
  const fixed = `openssl enc -aes-128-ctr -K ${'1'.repeat(32)} -iv ${'0'.repeat(32)} -in /dev/zero 2>/dev/null`
  const backup = `head -c ${Math.round(stream * 0.01)} /dev/urandom; ${fixed} | head -c ${Math.round(stream * 0.99)}`
  const commands = { backup: ['sh', '-c', backup], restore: ['sh', '-c', 'cat >/dev/null'], verify: ['true'] }
  return { label: `a stream of ${formatSize(stream)}`, source: { driver: 'command', commands }, change: async () => {} }
}

const TABLES = 4
/** The approximate length of a row in the dump. */
const ROW_BYTES = 400
/**
 * Only this many rows are generated, and then repeated with other IDs. The repeats are too far apart for zstd to find
 * them.
 */
const DISTINCT_ROWS = 25_000

/** A database whose dump has the size of `--stream`. The change updates every thousandth row of one table. */
export async function createDatabaseWorkload({ dir, stream, say, signal, cleanup }: Bench): Promise<MemoryWorkload> {
  const settings = { autovacuum: 'off', wal_level: 'minimal', max_wal_senders: '0' }
  const cluster = await createCluster({ dir: join(dir, 'cluster'), dbname: DATABASE, settings })
  cleanup.add(() => cluster.destroy())
  const query = (sql: string) => raceWithAbort(cluster.query(sql, DATABASE), signal)
  const repeats = Math.max(1, Math.round(stream / TABLES / ROW_BYTES / DISTINCT_ROWS))
  say(`filling ${TABLES} tables with ${repeats * DISTINCT_ROWS} rows each`)
  await query(`create table notes as
    select n, md5('a' || n) || md5('b' || n) || md5('c' || n) || repeat(' words of a note,', 17) as note from generate_series(1, ${DISTINCT_ROWS}) n`)
  for (let table = 0; table < TABLES; table++)
    await query(`create table notes_${table} as
      select (r * ${DISTINCT_ROWS}::bigint + n) as id, ${table} as kind, note
      from generate_series(0, ${repeats - 1}) r, lateral (select * from notes where r >= 0 offset 0) notes`)
  return {
    label: `a dump of ${formatSize(repeats * DISTINCT_ROWS * ROW_BYTES * TABLES)}`,
    source: { driver: 'postgres-logical', connection: cluster.connection(DATABASE) },
    change: () => query('update notes_0 set kind = -1 where id % 1000 = 0'),
  }
}

/** A stream of 5 GB corresponds to a million files. */
const STREAM_BYTES_PER_FILE = 5_000

/** A folder of small files. The change adds 1 % more files. */
export async function createFilesWorkload({ dir, stream, say, signal }: Bench): Promise<MemoryWorkload> {
  const shape = { root: join(dir, 'files'), files: Math.round(stream / STREAM_BYTES_PER_FILE), averageBytes: 200 }
  say(`writing ${shape.files} files`)
  await fillFolder(shape, signal)
  return {
    label: `a folder of ${shape.files.toLocaleString('en-US')} files`,
    source: { driver: 'files', root: shape.root },
    change: () => addFiles(shape, signal),
  }
}

const formatSize = (bytes: number) => (bytes >= 1e9 ? `${bytes / 1e9} GB` : `${Math.round(bytes / 1e6)} MB`)
