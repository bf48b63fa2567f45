/** Takes backups together with a plain pg_dump of the same snapshot, and compares the rows of both byte for byte. */
import { createWriteStream } from 'node:fs'
import { join } from 'node:path'
import { pipeline } from 'node:stream/promises'
import type { Cluster } from '../../scripts/toolbox/postgres.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import type { BackupRequest } from '../../src/driver-kit/job.ts'
import { backUpDatabase } from '../../src/drivers/postgres-logical/backup.ts'
import type { LogicalSourceConfig } from '../../src/postgres/dump-config.ts'
import { driver } from '../../src/drivers/postgres-logical/driver.ts'
import { findSplitArchive, streamArchive } from '../../src/postgres/dump/split-archive.ts'
import { queryValue } from '../../src/postgres/connection/client.ts'
import { run } from '../../src/util/process/run.ts'
import { nextRequest, openTestSource, takePoint } from '../conformance/driver.ts'
import { configOf, repository, root, source } from './logical-cases.ts'

/** Small thresholds, so that small tables have a page index. */
const SPLIT_SIZES = { own: 32 * 1024, object: 256 * 1024 }

async function readRows(binDir: string, archive: string): Promise<Record<string, string>> {
  const command = { program: join(binDir, 'pg_restore'), args: ['--data-only', '--file=-', archive] }
  const { stdout } = await run(command, { maxOutputBytes: 256 * 1024 ** 2 })
  return Object.fromEntries(
    Array.from(stdout.matchAll(/^(COPY .*)\n([\s\S]*?)^\\\.$/gm), ([, copy, rows]) => [copy, rows]),
  )
}

/**
 * Takes a delta of `base`, or else a full backup, which tests the page index of `previous`. `differences` has the COPY
 * statements whose rows differ from those of pg_dump.
 */
export async function backUpAndCompare(
  server: Pick<Cluster, 'binDir' | 'connection'>,
  database: string,
  request: Partial<BackupRequest> & { previous?: Manifest } = {},
  more: Partial<LogicalSourceConfig> = {},
) {
  const [plain, stored] = [join(root, 'plain.dump'), join(root, 'stored.dump')]
  const config = { ...configOf({ binDir: server.binDir }), splitSizes: SPLIT_SIZES, ...more }
  const connection = server.connection(database)
  const dumpPlainly: Parameters<typeof backUpDatabase>[1] = ({ read }) =>
    read(async (client) => {
      const args = [
        '-Fc',
        '-Z0',
        `--snapshot=${await queryValue(client, 'select pg_export_snapshot()')}`,
        '-f',
        plain,
        connection,
      ]
      await run({ program: join(server.binDir, 'pg_dump'), args, env: { PGTZ: 'UTC' } })
      return { artifacts: [] }
    })
  const opened = openTestSource({ ...driver(config), backup: (job) => backUpDatabase(job, dumpPlainly) }, config, {
    connection,
    source: 'orders',
  })
  const manifest = await takePoint(opened, repository, { ...nextRequest(), ...request })
  const archive = findSplitArchive(manifest)
  if (!archive) throw new Error('the database is too small for a page index')
  await pipeline(streamArchive(archive, source()), createWriteStream(stored))
  const [expected, actual] = [await readRows(server.binDir, plain), await readRows(server.binDir, stored)]
  const differences = Object.keys({ ...expected, ...actual }).filter((copy) => expected[copy] !== actual[copy])
  return { manifest, differences, pages: manifest.consistency.pages ?? {}, driver: opened }
}

/**
 * Updates a row so that its page looks unchanged: pg_surgery replaces the `xmin` of the new version, which must fit on
 * the same page.
 */
export async function updateInvisibly(
  query: Cluster['query'],
  table: string,
  assignment: string,
  condition: string,
): Promise<void> {
  const [{ ctid } = {}] = await query(`update ${table} set ${assignment} where ${condition} returning ctid`)
  await query(`select heap_force_freeze('${table}', array['${ctid}'::tid])`)
}
