/** The SQLite driver. A recovery point is one database file, written by SQLite's online backup API. */
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { errors } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { readChunks } from '../../util/concurrency/watchdog.ts'
import type { Driver } from '../../driver-kit/driver.ts'
import { adviceCheck, runCheck } from '../../driver-kit/checks.ts'
import { requireManifestPart, sumFacts } from '../../driver-kit/manifest.ts'
import { createMarkedDir, removeMarkedDir } from '../../driver-kit/scratch-dir.ts'
import { type SqliteConfig, sqlCheckSchema } from './config.ts'
import { inPlace } from './in-place.ts'
import { copyDatabase, inspectDatabase, readWriterVersion, requireSharedWal } from './live-database.ts'
import { runSqlite, type SqliteJob } from './sqlite3.ts'
import { DATABASE_PART, readInventory, verifyCopy } from './verify.ts'

type Snapshot = { path: string; time: string; uid: number; gid: number; mode: string; writerVersion: number }

const snapshotDir = ({ config, source }: SqliteJob, id: string) =>
  join(config.scratchDir ?? tmpdir(), `holdfast-sqlite-${source}-${id}`)

/** Backs up, verifies and restores one SQLite database file with the sqlite3 program. */
export const driver: Driver<SqliteConfig> = {
  programs: () => [{ program: 'sqlite3', purpose: 'copies, checks and restores SQLite databases' }],
  increments: 'deltas',
  inPlace,

  async preflight(job) {
    await requireSharedWal(job.config.path)
    const { version, isWal, bytes } = await inspectDatabase(job)
    const detail = isWal ? 'WAL' : `rollback journal: a backup blocks writers for up to ${job.config.maxWriterPause}`
    const journalMode = adviceCheck(
      'journal mode',
      isWal,
      detail,
      'run PRAGMA journal_mode=WAL, if the application supports it',
    )
    return { versions: { sqlite: version }, estimateBytes: bytes, checks: [journalMode] }
  },

  snapshots: {
    async create(job, { id, attempt }): Promise<Snapshot> {
      job.onProgress({ phase: 'snapshot' })
      const { uid, gid, mode } = (await inspectDatabase(job)).file
      const path = join(snapshotDir(job, id), `attempt-${attempt}.sqlite`)
      await createMarkedDir(snapshotDir(job, id))
      const time = new Date().toISOString()
      await copyDatabase(job, path)
      return {
        path,
        time,
        uid,
        gid,
        mode: (mode & 0o777).toString(8),
        writerVersion: await readWriterVersion(job.config.path),
      }
    },
    remove: (job, id) => removeMarkedDir(snapshotDir(job, id)),
  },

  async backup(job) {
    const { path, time, ...file } = job.request.snapshot as Snapshot
    job.onProgress({ phase: 'inventory' })
    const { objects, isCounted } = await readInventory(job, path)
    const inventory = { ...objects, file }
    const stream = Readable.from(readChunks(path, job.signal))
    const artifact = await job.sink.storeChunked({ part: DATABASE_PART, role: 'database', required: true, stream })
    const counts = isCounted ? { rows: sumFacts(inventory, 'table ', 'rows') } : undefined
    const sizeBytes = artifact.plainBytes ?? 0
    return { artifacts: [artifact], consistency: { time }, inventory, counts, sizeBytes, fileCount: 1, warnings: [] }
  },

  async restore({ dir, manifest, artifacts, onProgress }) {
    const path = join(dir, DATABASE_PART)
    onProgress({ phase: 'download' })
    await artifacts.toFile(requireManifestPart(manifest, DATABASE_PART), path)
    const connect = `sqlite3 ${quoteShellArg(path)}`
    return {
      target: { kind: 'scratch', dir, connection: path, database: DATABASE_PART, connect },
      bytes: manifest.sizeBytes,
    }
  },

  async verify(job) {
    const path = job.instance.connection
    const { checks: results, limitation } = await verifyCopy(job, path, job.depth)
    for (const { name, sql, expect } of job.checks.map((check) => sqlCheckSchema.parse(check))) {
      // The leading space prevents sqlite3 from parsing the text as an option or a dot-command. -safe denies access to
      // other files.
      results.push({
        ...(await runCheck(job, 'user-check', name, expect, () =>
          runSqlite(job, path, [` ${sql}`], { flags: ['-safe'] }),
        )),
        object: name,
      })
    }
    if (limitation && results.every(({ ok }) => ok))
      throw errors.notVerifiable(`Cannot verify ${job.source}: ${limitation}`, {
        object: job.manifest.id,
        next: "put a sqlite3 with the application's version and extensions first on the worker's PATH, then verify again",
      })
    return results
  },
}
