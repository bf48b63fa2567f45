/**
 * The engine that uses only pg_basebackup and pg_combinebackup. The WAL is streamed, or sent by `holdfast wal push`.
 *
 * The backup files are artifacts of the recovery point, so they are replicated, pruned and encrypted like all other
 * artifacts.
 */
import { readFile, rm, truncate, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { parseDurationMs } from '../../../core/format.ts'
import { type Client, queryRow } from '../../../postgres/connection/client.ts'
import {
  giveToPostgres,
  makePostgresFolder,
  resolvePostgresUser,
} from '../../../postgres/instance/isolated-instance.ts'
import { parseMajorVersion } from '../../../postgres/programs.ts'
import { run } from '../../../util/process/run.ts'
import type { RestoreJob, SourcePreflightCheck } from '../../../driver-kit/job.ts'
import { noteCheck, requiredCheck } from '../../../driver-kit/checks.ts'
import type { BasebackupConfig } from '../config.ts'
import { type ClusterPart, type InstanceDirs, type PhysicalEngine, withWalReplicas } from '../engine.ts'
import { getPhysicalBackup, rejectSequenceTarget, selectBaseAcrossSystems } from '../pitr-bases.ts'
import { requireSpace, resolveServerBinDir } from '../restore.ts'
import { MAPS_REMOVED_NOTE, removeVisibilityMaps } from '../visibility-maps.ts'
import { backup } from './backup.ts'
import type { PgBackupManifest } from './manifest-program.ts'
import { listBackupArchives } from './pg-basebackup.ts'
import {
  listClusterHistories,
  openEmptyArchive,
  openPushedArchive,
  planWalPruning,
  readRecoverableWindows,
  selectBasesSince,
} from './wal-archive.ts'
import { streamWal } from './stream-wal.ts'

export const basebackupEngine: PhysicalEngine<BasebackupConfig> = {
  capabilities: { increments: 'native' },
  programs: [{ program: 'tar', purpose: 'archives and unpacks folders' }],
  serverPrograms: ['pg_basebackup'],
  describeArchiver: ({ wal }) =>
    wal.stream
      ? undefined
      : {
          command: `holdfast --config /etc/holdfast/holdfast.yaml wal push ${wal.archive} "%p"`,
          program: 'wal push',
        },
  preflight: async ({ config }, client, { version }) => ({
    versions: {},
    checks: await checkBasebackupSupport(client, config, version),
  }),
  backup,
  openArchive: openPushedArchive,
  async openBackup(job, needsArchive) {
    const {
      role = 'postgres',
      database = role,
      archive = job.config.wal.archive,
      segmentBytes,
    } = getPhysicalBackup(job.manifest)
    return {
      archive: needsArchive
        ? openPushedArchive(withWalReplicas(job), job.manifest.consistency.systemId, archive)
        : openEmptyArchive(archive, segmentBytes),
      role,
      database,
      restoreFiles: (dirs, _, part) => restoreFiles(job, dirs, part),
    }
  },
  describeRestore: (manifest) => (listBackupArchives(manifest).length > 1 ? [MAPS_REMOVED_NOTE] : []),
  // The recovering server gets its WAL from the worker, so it needs `service` and cannot be started by hand later.
  explainNoInPlace: ({ dataDir, service, patroni, group }) =>
    dataDir === undefined || !(service || patroni) || group !== undefined
      ? 'restore to a new instance; or set host, dataDir and service of the source, like service.stop: [systemctl, stop, postgresql@17-main]'
      : undefined,
  pointInTime: {
    async plan(source, target, manifests) {
      rejectSequenceTarget(target)
      const { wal } = source.config
      const systems = [wal.archive, ...wal.previousArchives].map((name) =>
        listClusterHistories(source, name, manifests),
      )
      const { label, timeline } = selectBaseAcrossSystems((await Promise.all(systems)).flat(), target)
      return { label, timeline, pointId: label }
    },
    streamWal,
    window: readRecoverableWindows,
    planWalPruning: ({ config }, retention) => planWalPruning(config, retention),
    async findBases(_, { window, points }) {
      const usable = points.filter((point) => point.usable).map(({ manifest }) => manifest)
      return selectBasesSince(usable, Date.now() - parseDurationMs(window)).map(({ id }) => id)
    },
  },
}

/** First major version of PostgreSQL that supports incremental backups. */
const FIRST_INCREMENTAL_VERSION = 17

/** Checks that pg_basebackup can back up the server with the session's role. */
export async function checkBasebackupSupport(
  client: Client,
  { schedules }: Pick<BasebackupConfig, 'schedules'>,
  version: string,
): Promise<SourcePreflightCheck[]> {
  type Support = {
    role: string
    canReplicate: boolean
    senders: number
    tablespaces: string | null
    summaries: string | null
  }
  const { role, canReplicate, senders, tablespaces, summaries } = await queryRow<Support>(
    client,
    `select quote_ident(current_user) as role, (select rolsuper or rolreplication from pg_roles where rolname = current_user) as "canReplicate",
      current_setting('max_wal_senders')::int as senders, current_setting('summarize_wal', true) as summaries,
      (select string_agg(spcname::text, ', ') from pg_tablespace where pg_tablespace_location(oid) <> '') as tablespaces`,
  )
  const major = parseMajorVersion(version)
  const [problem, fix] =
    major < FIRST_INCREMENTAL_VERSION
      ? [`PostgreSQL ${major} has no incremental backups`, 'remove schedules.incremental']
      : [
          summaries !== 'on' && 'summarize_wal is off',
          'alter system set summarize_wal = on; then select pg_reload_conf()',
        ]
  const replication = `the role ${role} may ${canReplicate ? '' : 'not '}open the replication connection for pg_basebackup`
  const external = tablespaces
    ? `the cluster has tablespaces: ${tablespaces}`
    : 'there are no tablespaces outside of the data directory'
  const incremental = problem ? `backups are always full, because ${problem}` : 'incremental backups are possible'
  return [
    requiredCheck('replication', canReplicate, replication, `alter role ${role} replication`),
    requiredCheck(
      'max_wal_senders',
      senders > 0,
      `max_wal_senders is ${senders}`,
      'set max_wal_senders = 10 and restart',
    ),
    requiredCheck('tablespaces', !tablespaces, external, 'use engine: pgbackrest, which backs up tablespaces'),
    noteCheck('incremental backups', !problem || schedules.incremental === undefined, incremental, fix),
  ]
}

/** Unpacks the backup, combines it if it is incremental, and prepares the data directory for archive recovery. */
async function restoreFiles(
  job: RestoreJob<BasebackupConfig>,
  { dataDir, workDir }: InstanceDirs,
  part?: ClusterPart,
): Promise<void> {
  const { osUser } = job.config
  const user = resolvePostgresUser(osUser)
  const archives = listBackupArchives(job.manifest)
  const isChain = archives.length !== 1
  const extractDir = (index: number) => (isChain ? join(workDir, `backup-${index}`) : dataDir)
  // The extracted backups and the combined result are on disk at the same time.
  if (isChain) await requireSpace(workDir, 2 * (part?.bytes ?? job.manifest.sizeBytes))
  const exclusions = (part?.omitted ?? []).map((oid) => `--exclude=base/${oid}/[0-9I]*`)
  for (const [index, archive] of archives.entries()) {
    job.onProgress({ phase: `restore ${archive.part}`, parts: index })
    await makePostgresFolder(extractDir(index), osUser)
    await job.artifacts.feed(archive, {
      program: 'tar',
      args: ['-x', '-p', '-f', '-', '-C', extractDir(index), ...exclusions],
      user,
      cwd: '/',
    })
  }
  const omittedFiles = part ? await listOmittedFiles(extractDir(0), part) : []
  if (isChain) {
    job.onProgress({ phase: 'combine' })
    const folders = archives.map((_, index) => extractDir(index))
    const program = join(await resolveServerBinDir(job), 'pg_combinebackup')
    const args = ['--no-sync', '--output', dataDir, ...folders]
    await run({ program, args, user, cwd: '/', env: { LC_ALL: 'C' } }, { signal: job.signal })
    for (const folder of folders) await rm(folder, { recursive: true, force: true })
    await removeVisibilityMaps(dataDir)
  }

  // Without these files, the replay would fill each with real zeros up to the first page that it writes.
  for (const { Path: path = '', Size: size } of omittedFiles) {
    await writeFile(join(dataDir, path), '', { flag: 'wx', mode: 0o600 })
    await truncate(join(dataDir, path), size)
  }
  await writeFile(join(dataDir, 'recovery.signal'), '')
  await giveToPostgres(join(dataDir, 'recovery.signal'), osUser)
}

/** Lists the files of the omitted databases' relations in an unpacked full backup. */
async function listOmittedFiles(dir: string, { omitted }: ClusterPart): Promise<PgBackupManifest['Files']> {
  const { Files: files } = JSON.parse(await readFile(join(dir, 'backup_manifest'), 'utf8')) as PgBackupManifest
  return files.filter(({ Path: path = '' }) => omitted.includes(Number(/^base\/(\d+)\/\d[\w.]*$/.exec(path)?.[1])))
}
