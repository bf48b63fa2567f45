/** Opens the archived WAL for a search, and replays it to both sides of the commit that the search has found. */
import { rename } from 'node:fs/promises'
import { join } from 'node:path'
import type { Manifest } from '../../core/records/schemas.ts'
import type { CommitReplayRequest } from '../../driver-kit/capabilities.ts'
import type { Job, ScratchJob } from '../../driver-kit/job.ts'
import { queryRows, withDatabase } from '../../postgres/connection/client.ts'
import { makeScratchFolder, stopInstance } from '../../postgres/instance/isolated-instance.ts'
import { FIRST_USER_OID } from '../../postgres/restore/dependencies.ts'
import { toSuperuserConnection } from '../../postgres/restore/restore-sessions.ts'
import { run } from '../../util/process/run.ts'
import type { PhysicalSourceConfig } from './config.ts'
import type { ClusterPart, InstanceDirs, PhysicalEngine } from './engine.ts'
import { pitrBaseFromManifest } from './pitr-bases.ts'
import { requireSpace, resolveServerBinDir, restoreAndReplay } from './restore.ts'
import { openSegmentReader } from './segment-reader.ts'

/** Implements `PointInTime.openRecords`. */
export async function openRecords(
  engine: PhysicalEngine,
  job: ScratchJob<PhysicalSourceConfig> & { manifest: Manifest; timeline: number },
) {
  const { dir, manifest } = job
  const { osUser } = job.config
  const { systemId } = manifest.consistency
  const archive = engine.openArchive(job, systemId)
  await makeScratchFolder(dir, osUser)
  return openSegmentReader({
    ...job,
    osUser,
    listing: await archive.archive(systemId),
    base: pitrBaseFromManifest(manifest),
    fetch: archive.archiveGet,
    walDir: join(dir, 'wal'),
    binDir: await resolveServerBinDir(job),
  })
}

/** Implements `PointInTime.replayCommit`. The second state continues from the files of the first. */
export async function replayCommit(engine: PhysicalEngine, request: Job<PhysicalSourceConfig> & CommitReplayRequest) {
  const { lsn, timeline, dir, manifest } = request
  const job = { ...request, options: {}, stopAt: { lsn, timeline, acceptsEarlierEnd: true } }
  const part = selectPart(request)
  const backup = { ...(await engine.openBackup(job, true)), database: 'template1' }
  const { target, dirs, promoteAt } = await restoreAndReplay(job, backup, part)
  const connection = await toSuperuserConnection(target.connection)

  const promote = async (isInclusive: boolean) => {
    await promoteAt({ lsn, isInclusive })
    await rollBackPrepared(connection, part)
    return connection
  }
  let putBack: (() => Promise<void>) | undefined
  await request.readBefore(connection, async () => {
    await stopInstance(dirs)
    await requireSpace(dir, part?.bytes ?? manifest.sizeBytes)
    putBack = await saveFiles(dirs, request.signal)
    return promote(false)
  })

  await stopInstance(dirs)
  await putBack?.()
  await request.readAfter(await promote(true))
}

/** A database that is newer than the base backup may be a clone of another one, and would then consist of its zeros. */
function selectPart({ manifest, onlyDatabase }: CommitReplayRequest): ClusterPart | undefined {
  const databases = manifest.consistency.databaseOids ?? []
  if (!onlyDatabase || !databases.some(({ oid }) => oid === onlyDatabase.oid)) return undefined
  const omitted = databases.flatMap(({ oid, name }) =>
    oid < FIRST_USER_OID || oid === onlyDatabase.oid || name === 'template1' ? [] : oid,
  )
  return omitted.length > 0 ? { omitted, bytes: Math.min(onlyDatabase.bytes, manifest.sizeBytes) } : undefined
}

/** Copies the files of a stopped instance, and returns a function that puts the copies in their place. */
async function saveFiles({ dataDir, workDir }: InstanceDirs, signal: AbortSignal): Promise<() => Promise<void>> {
  const folders = [dataDir, join(workDir, 'tablespaces')]
  for (const folder of folders)
    await run({ program: 'cp', args: ['-a', '--reflink=auto', '--', folder, `${folder}-saved`] }, { signal })
  return async () => {
    await run({ program: 'rm', args: ['-rf', '--', ...folders] }, { signal })
    for (const folder of folders) await rename(`${folder}-saved`, folder)
  }
}

/** A prepared transaction keeps its locks after a promotion. */
async function rollBackPrepared(connection: string, part: ClusterPart | undefined): Promise<void> {
  const prepared = await queryRows<{ database: string; sql: string }>(
    connection,
    `select d.datname::text as database, format('rollback prepared %L', p.gid) as sql
     from pg_prepared_xacts p join pg_database d on d.datname = p.database where d.oid <> all($1::oid[])`,
    part?.omitted ?? [],
  )
  for (const { database, sql } of prepared) await queryRows(withDatabase(connection, database), sql)
}
