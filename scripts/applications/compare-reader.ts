/**
 * Compares Holdfast's own reader of large tables with pg_dump. It takes a backup in which every table counts as large,
 * and a plain pg_dump of the same snapshot. pg_restore prints both archives.
 */
import { createWriteStream } from 'node:fs'
import { mkdtemp, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { pipeline } from 'node:stream/promises'
import { isDeepStrictEqual } from 'node:util'
import type { BackupJob } from '../../src/driver-kit/job.ts'
import { backUpDatabase } from '../../src/drivers/postgres-logical/backup.ts'
import { readPageIndex } from '../../src/drivers/postgres-logical/pages/page-index.ts'
import { parseContents } from '../../src/postgres/backup/dump-toc.ts'
import { queryValue } from '../../src/postgres/connection/client.ts'
import { findSplitArchive, streamArchive } from '../../src/postgres/dump/split-archive.ts'
import { type LogicalSourceConfig, logicalSource } from '../../src/postgres/dump-config.ts'
import { chooseChunkBytes, IndexBuilder } from '../../src/repository/delta/index-builder.ts'
import { createFolderStore } from '../../src/repository/stores/folder/store.ts'
import { createArtifactSink } from '../../src/repository/stream/artifact-sink.ts'
import { createArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { run } from '../../src/util/process/run.ts'

export interface ReaderComparison {
  /** The number of tables whose rows the reader has selected and indexed. */
  readTables: number
  /** The reason for each table that the reader has left to pg_dump, or could not query, by the table's name. */
  readWhole: Record<string, string>
  /** The tables whose archive entry or bytes differ from pg_dump's. */
  differences: string[]
}

/** The options that make the plain pg_dump print values like a backup, whatever the database's defaults are. */
const PLAIN_OPTIONS = '-c timezone=UTC -c bytea_output=hex'

/**
 * @param binDir - The programs for both dumps.
 * @param isThreaded - If true, two sessions read the tables, each in a thread.
 */
export async function compareReader(
  { connection, binDir, isThreaded = true }: { connection: string; binDir: string; isThreaded?: boolean },
  signal = new AbortController().signal,
): Promise<ReaderComparison> {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-reader-'))
  const [plain, stored] = [join(dir, 'plain.dump'), join(dir, 'stored.dump')]
  try {
    const store = await createFolderStore(dir)
    const deltas = { builder: new IndexBuilder(Buffer.alloc(32), chooseChunkBytes(0)) }
    const sink = createArtifactSink({ store, prefix: 'data/', attempt: 1, recipients: [], signal, deltas })
    const settings = { driver: 'postgres-logical', connection: '${env:UNUSED}', repository: 'hot', parts: ['database'] }
    const config: LogicalSourceConfig = {
      ...logicalSource.parse({ ...settings, binDir, skipPages: true }),
      splitSizes: { own: 0, object: 64 * 1024 ** 2 },
      minParallelBytes: isThreaded ? 8192 : Number.POSITIVE_INFINITY,
    }
    const request = { id: 'comparison', kind: 'manual', attempt: 1 }
    const job = { source: 'comparison', config, connection, signal, onProgress() {}, request, sink }

    const { artifacts, consistency } = await backUpDatabase(
      job as unknown as BackupJob<LogicalSourceConfig>,
      ({ read }) =>
        read(async (client) => {
          const snapshot = await queryValue(client, 'select pg_export_snapshot()')
          const args = ['-Fc', '-Z0', `--snapshot=${snapshot}`, '-f', plain, connection]
          const encoding = await queryValue(client, 'show server_encoding')
          const env = { PGOPTIONS: PLAIN_OPTIONS, PGCLIENTENCODING: encoding }
          await run({ program: join(binDir, 'pg_dump'), args, env }, { signal })
          return { artifacts: [] }
        }),
    )
    const archive = findSplitArchive({ artifacts })
    if (!archive) throw new Error('the backup has no table for the reader')
    await pipeline(streamArchive(archive, createArtifactSource({ store })), createWriteStream(stored))

    const [expected, actual] = [await readTables(binDir, plain), await readTables(binDir, stored)]
    const names = new Set([...expected.keys(), ...actual.keys()])
    return {
      readTables: readPageIndex([{ artifacts, bytes: deltas.builder.attachment }])?.tables.length ?? 0,
      readWhole: consistency.pages?.readWhole ?? {},
      differences: [...names].filter((name) => !isDeepStrictEqual(expected.get(name), actual.get(name))),
    }
  } finally {
    await rm(dir, { recursive: true, force: true })
  }
}

/** Returns, by name, the entry of each table's rows and the text that pg_restore prints for it, one character per byte. */
async function readTables(binDir: string, archive: string): Promise<Map<string, unknown>> {
  const script = `${archive}.sql`
  await run({ program: join(binDir, 'pg_restore'), args: ['--data-only', `--file=${script}`, archive] })
  const texts =
    (await readFile(script, 'latin1')).match(/^-- Data for Name: .*; Type: TABLE DATA;[\s\S]*?^\\\.\n+/gm) ?? []

  // Dump IDs differ between archives, so a dependency is compared by the object that it names.
  const entries = parseContents(await readFile(archive))
  const oids = new Map(entries.map(({ id, oid }) => [id, oid]))
  const rows = entries.filter(({ kind }) => kind === 'TABLE DATA')
  if (rows.length !== texts.length) throw new Error(`pg_restore has printed ${texts.length} of ${rows.length} tables`)
  return new Map(
    rows.map(({ id: _, needs, ...entry }, at) => [
      `${entry.schema}.${entry.name}`,
      { ...entry, needs: needs.map((id) => oids.get(id)), text: texts[at] },
    ]),
  )
}
