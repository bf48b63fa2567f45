/** Runs pg_basebackup and streams its full or incremental backup into the repository. */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { type ErrorCode, errors, HoldfastError, hasErrorCode, messageOf } from '../../../core/errors.ts'
import type { Artifact, Manifest } from '../../../core/records/schemas.ts'
import { prepareConnection, withClient } from '../../../postgres/connection/client.ts'
import { pgEnvironment } from '../../../postgres/connection/conninfo.ts'
import { buildNoTimeoutOptions, sessionName } from '../../../postgres/connection/session-settings.ts'
import type { Command } from '../../../util/process/command.ts'
import { nodeCommand } from '../../../util/process/compile-cache.ts'
import { readJson } from '../../../util/filesystem/durable-files.ts'
import type { BasebackupConfig } from '../config.ts'
import type { PhysicalBackupJob } from '../engine.ts'
import type { BackupManifestSummary } from './manifest-program.ts'
import { isInHistory } from '../../../core/points/forked-history.ts'
import { toWarnings } from '../../../core/warnings.ts'

/** A backup attempt with its scratch directory. */
export type BasebackupJob = PhysicalBackupJob<BasebackupConfig> & { dir: string }

/** The value of `role` that marks an artifact in a manifest as a tar archive from pg_basebackup. */
const FILES_ROLE = 'files'
/** Artifact role of PostgreSQL's `backup_manifest`, which the next incremental backup needs. */
const BACKUP_MANIFEST_ROLE = 'backup-manifest'

const PROGRAM = fileURLToPath(new URL('./manifest-program.ts', import.meta.url))

/** Returns the tar archives of a backup chain, starting with the full backup. */
export const listBackupArchives = ({ artifacts }: Manifest): Artifact[] =>
  artifacts.filter(({ role }) => role === FILES_ROLE)

/**
 * Matches the errors with which PostgreSQL refuses an incremental backup: missing WAL summaries, a base from another
 * cluster, or a version before 17.
 */
const INCREMENTAL_REFUSED =
  /(?:ERROR|error): .*(?:summar|system identifier|manifest|incremental backup)|option '--incremental/

/**
 * Backs up the files of the cluster with pg_basebackup. The backup is incremental if the request has a base backup with
 * the same system identifier. A fallback to a full backup adds a warning.
 */
export async function backUpClusterFiles(job: BasebackupJob, systemId: string) {
  const { kind, base, baseSource } = job.request
  const baseManifest = base?.artifacts.find(({ role }) => role === BACKUP_MANIFEST_ROLE)
  let fallback = kind === 'incremental' ? ', because there was no backup to build on' : undefined
  const isSameSystem = base?.consistency.systemId === systemId
  if (
    isSameSystem &&
    base.consistency.position &&
    job.position &&
    !isInHistory(base.consistency.position, job.position)
  )
    fallback = `, because ${base.id} is not in the history of this server`
  else if (isSameSystem && baseManifest && baseSource) {
    const manifestFile = join(job.dir, 'base-manifest')
    await baseSource.toFile(baseManifest, manifestFile)
    try {
      return await runPgBasebackup(job, { manifestFile, archives: listBackupArchives(base) })
    } catch (error) {
      // The error quotes the output of pg_basebackup.
      const output = messageOf(error)
      if (job.signal.aborted || !INCREMENTAL_REFUSED.test(output)) throw error
      fallback = `: ${/ERROR: +(.*)/.exec(output)?.[1] ?? output.split('\n')[0]}`
    }
  }
  const full = await runPgBasebackup(job)
  if (fallback !== undefined)
    full.warnings.push({ id: 'base-unusable', message: `a full backup was taken instead of incremental${fallback}` })
  return full
}

async function runPgBasebackup(job: BasebackupJob, base?: { manifestFile: string; archives: Artifact[] }) {
  const file = join(job.dir, 'manifest')
  for (const leftover of [file, `${file}.json`]) await rm(leftover, { force: true })
  const warnings: string[] = []
  const part = base ? `incremental-${base.archives.length}.tar` : 'base.tar'
  const onStderr = (text: string) =>
    warnings.push(...text.split('\n').flatMap((line) => /WARNING: +(.*)/.exec(line)?.[1] ?? []))
  const stages = [await buildCommand(job, base?.manifestFile), nodeCommand(PROGRAM, [file])]
  const archive = await job.sink
    .store({ part, role: FILES_ROLE, required: true, stages, onStderr })
    .catch((error: unknown) => {
      throw translateError(error)
    })
  const summary = await readJson<BackupManifestSummary>(`${file}.json`)
  if (!summary) throw errors.integrity('pg_basebackup succeeded, but its backup has no manifest', { object: part })
  const manifest = await job.sink.storeFile({
    part: BACKUP_MANIFEST_ROLE,
    role: BACKUP_MANIFEST_ROLE,
    required: false,
    file,
  })
  return {
    inherited: base?.archives ?? [],
    archive,
    manifest,
    summary,
    warnings: toWarnings('engine-output', ...warnings),
  }
}

/**
 * Builds the pg_basebackup command. The output includes no WAL, because Holdfast reads the WAL from the archive. The
 * server therefore need not retain WAL for the backup.
 */
async function buildCommand(
  { config, connection, request }: BasebackupJob,
  baseManifestFile: string | undefined,
): Promise<Command> {
  const env = pgEnvironment(await prepareConnection(connection))
  const options = await withClient(connection, {}, (client) => buildNoTimeoutOptions(client, env['PGOPTIONS']))
  return {
    program: join(config.binDir, 'pg_basebackup'),
    args: [
      '--pgdata=-',
      '--format=tar',
      '--wal-method=none',
      `--checkpoint=${config.startFast ? 'fast' : 'spread'}`,
      `--label=holdfast ${request.id}`,
      '--no-password',
      ...(baseManifestFile === undefined ? [] : [`--incremental=${baseManifestFile}`]),
    ],
    env: { ...env, PGOPTIONS: options, PGAPPNAME: sessionName(connection), LC_ALL: 'C' },
  }
}

/**
 * Adds an error code and advice to a failure of pg_basebackup with a known cause. Other failures keep their message and
 * are retried.
 */
function translateError(error: unknown): unknown {
  if (!hasErrorCode(error, 'PROCESS_FAILED')) return error
  const [, code, next] = ERROR_RULES.find(([pattern]) => pattern.test(error.message)) ?? []
  return code ? new HoldfastError(code, error.message, { object: 'pg_basebackup', cause: error, next }) : error
}

const ERROR_RULES: readonly [RegExp, ErrorCode, string][] = [
  [
    /no pg_hba.conf entry for replication|pg_hba.conf rejects replication|authentication failed|no password supplied/,
    'SOURCE_UNFIT',
    'correct the line for replication in pg_hba.conf, like: host replication backup 10.0.0.5/32 scram-sha-256; then reload',
  ],
  [
    /must be superuser or replication role|permission denied to start WAL sender/,
    'SOURCE_UNFIT',
    'alter role <the role of connection> replication',
  ],
  [
    /number of requested standby connections exceeds max_wal_senders/,
    'SOURCE_UNFIT',
    'end an unneeded session in pg_stat_replication, or raise max_wal_senders, which needs a restart',
  ],
  [/can only write single tablespace to stdout/, 'SOURCE_UNFIT', 'use engine: pgbackrest, which backs up tablespaces'],
  [
    /incompatible server version/,
    'VERSION_UNFIT',
    "set binDir of the source to the programs of the server's version, or remove it",
  ],
  [
    /checksum verification fail|checksum error/,
    'SOURCE_UNFIT',
    'the source has damaged pages: find the files in the PostgreSQL log, and repair them',
  ],
  [
    /ERROR: +could not (open|stat|read) .*Permission denied/,
    'SOURCE_UNFIT',
    'let the server read that file, or move it out of the data directory',
  ],
  [/ERROR: +(file name|symbolic link target) too long/, 'SOURCE_UNFIT', 'move that file out of the data directory'],
]
