/** Runs pg_basebackup and streams its full or incremental backup into the repository. */
import { readFile, rm } from 'node:fs/promises'
import { extname, join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { errors, HoldfastError, messageOf } from '../../../core/errors.ts'
import type { Artifact, Manifest } from '../../../core/records.ts'
import type { Command } from '../../../process/command.ts'
import { nodeCommand } from '../../../process/compile-cache.ts'
import type { BackupRequest } from '../../job.ts'
import type { ArtifactSink } from '../../../repository/stream/artifact-sink.ts'
import type { DriverContext } from '../../../core/progress.ts'
import { pgEnvironment } from '../../../postgres/conninfo.ts'
import { sessionName } from '../../../postgres/session.ts'
import type { BackupManifestSummary } from './backup-manifest.ts'

/** Artifact role of the tar archives. They are listed in the order that pg_combinebackup expects. */
export const FILES_ROLE = 'files'
/** Artifact role of PostgreSQL's `backup_manifest`, which the next incremental backup needs. */
export const BACKUP_MANIFEST_ROLE = 'backup-manifest'

const PROGRAM = fileURLToPath(new URL(`./manifest-program${extname(fileURLToPath(import.meta.url))}`, import.meta.url))

export interface PgBasebackupOptions {
  binDir: string
  connection: string
  startFast: boolean
  /** An existing scratch directory for this attempt. */
  folder: string
  sink: ArtifactSink
  context: DriverContext
}

export interface PgBasebackupResult {
  type: 'full' | 'incremental'
  /** The tar archives of the backup chain, starting with the full backup. */
  files: Artifact[]
  manifest: Artifact
  facts: BackupManifestSummary
  warnings: string[]
}

export const listBackupArchives = ({ artifacts }: Pick<Manifest, 'artifacts'>): Artifact[] =>
  artifacts.filter(({ role }) => role === FILES_ROLE)

/**
 * Takes an incremental backup if the request has a usable base, and a full backup otherwise. If the server refuses the incremental backup,
 * falls back to a full backup and adds a warning.
 */
export async function backUpClusterFiles(
  options: PgBasebackupOptions,
  { id, base, baseSource }: BackupRequest,
): Promise<PgBasebackupResult> {
  const before = base?.artifacts.find(({ role }) => role === BACKUP_MANIFEST_ROLE)
  if (!base || !before || !baseSource) return runPgBasebackup(options, id, [])
  const manifest = join(options.folder, 'before')
  await baseSource.toFile(before, manifest)
  try {
    return await runPgBasebackup(options, id, listBackupArchives(base), manifest)
  } catch (error) {
    if (options.context.signal.aborted || !INCREMENTAL_REFUSED.test(messageOf(error))) throw error
    const taken = await runPgBasebackup(options, id, [])
    return { ...taken, warnings: [...taken.warnings, `a full backup was taken instead of incremental: ${extractServerError(error)}`] }
  }
}

/** Matches the reasons for refusing an incremental backup: missing WAL summaries, a base from another cluster, or a version before 17. */
const INCREMENTAL_REFUSED = /(?:ERROR|error): .*(?:summar|system identifier|manifest|incremental backup)|option '--incremental/

const extractServerError = (error: unknown): string => /ERROR: +(.*)/.exec(messageOf(error))?.[1] ?? messageOf(error).split('\n')[0] ?? ''

async function runPgBasebackup(
  options: PgBasebackupOptions,
  id: string,
  before: Artifact[],
  manifest?: string,
): Promise<PgBasebackupResult> {
  const { folder, sink } = options
  const file = join(folder, 'manifest')
  for (const left of [file, `${file}.json`]) await rm(left, { force: true })
  const manifestExtractor = nodeCommand(PROGRAM, [file])
  const warnings: string[] = []
  const part = before.length === 0 ? 'base.tar' : `incremental-${before.length}.tar`
  const onStderr = (text: string) => warnings.push(...text.split('\n').flatMap((line) => /WARNING: +(.*)/.exec(line)?.[1] ?? []))
  const stages = [backupCommand(options, id, manifest), manifestExtractor]
  const stored = await sink.store({ part, role: FILES_ROLE, required: true, stages, onStderr }).catch((error: unknown) => {
    throw translateError(error)
  })
  const facts = await readFile(`${file}.json`, 'utf8').catch(() => {
    throw errors.integrity('pg_basebackup ended well, but its backup has no manifest', { object: part })
  })
  const manifestArtifact = await sink.storeFile({ part: BACKUP_MANIFEST_ROLE, role: BACKUP_MANIFEST_ROLE, required: false, file })
  return {
    type: manifest === undefined ? 'full' : 'incremental',
    files: [...before, stored],
    manifest: manifestArtifact,
    facts: JSON.parse(facts) as BackupManifestSummary,
    warnings,
  }
}

/** Builds the pg_basebackup command. The backup includes no WAL, because the server archives it and need not retain any for the backup. */
function backupCommand({ binDir, connection, startFast }: PgBasebackupOptions, id: string, manifest: string | undefined): Command {
  return {
    program: join(binDir, 'pg_basebackup'),
    args: [
      '--pgdata=-',
      '--format=tar',
      '--wal-method=none',
      `--checkpoint=${startFast ? 'fast' : 'spread'}`,
      `--label=holdfast ${id}`,
      '--no-password',
      ...(manifest === undefined ? [] : [`--incremental=${manifest}`]),
    ],
    env: { ...pgEnvironment(connection), PGAPPNAME: sessionName(connection), LC_ALL: 'C' },
  }
}

function translateError(error: unknown): unknown {
  const message = messageOf(error)
  const next = ERROR_HINTS.find(([pattern]) => pattern.test(message))?.[1]
  if (next === undefined || !(error instanceof HoldfastError)) return error
  return errors.sourceUnfit(message, { object: 'pg_basebackup', cause: error, next })
}

const ERROR_HINTS: readonly [RegExp, string][] = [
  [
    /no pg_hba.conf entry for replication/,
    'add a line for replication to pg_hba.conf, like: host replication backup 10.0.0.5/32 scram-sha-256; then reload',
  ],
  [/must be superuser or replication role|permission denied to start WAL sender/, 'alter role <the role of connection> replication'],
  [/number of requested standby connections exceeds max_wal_senders/, 'raise max_wal_senders, which needs a restart'],
  [/can only write single tablespace to stdout/, 'use the driver postgres-physical, which backs up tablespaces'],
]
