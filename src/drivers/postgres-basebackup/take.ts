/** Runs pg_basebackup and streams its full or incremental backup into the repository. */
import { readFile, rm } from 'node:fs/promises'
import { extname, join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import type { Command } from '../../process/command.ts'
import { nodeCommand } from '../../process/compile-cache.ts'
import type { ArtifactSink, CaptureRequest, DriverContext } from '../driver.ts'
import { pgEnvironment } from '../postgres-common/words.ts'
import { sessionName } from '../postgres-common/watch-sessions.ts'
import type { TakenFacts } from './backup-manifest.ts'

/** Artifact role of the tar archives. They are listed in the order that pg_combinebackup expects. */
export const FILES = 'files'
/** Artifact role of PostgreSQL's `backup_manifest`, which the next incremental backup needs. */
export const MANIFEST = 'backup-manifest'

const PROGRAM = fileURLToPath(new URL(`./manifest-program${extname(fileURLToPath(import.meta.url))}`, import.meta.url))

export interface Taking {
  binDir: string
  connection: string
  startFast: boolean
  /** An existing scratch directory for this attempt. */
  folder: string
  sink: ArtifactSink
  context: DriverContext
}

export interface Taken {
  type: 'full' | 'incremental'
  /** The tar archives of the backup chain, starting with the full backup. */
  files: Artifact[]
  manifest: Artifact
  facts: TakenFacts
  warnings: string[]
}

export const filesOf = ({ artifacts }: Pick<Manifest, 'artifacts'>): Artifact[] => artifacts.filter(({ role }) => role === FILES)

/**
 * Takes an incremental backup if the request has a usable base, and a full backup otherwise. If the server refuses the incremental backup,
 * falls back to a full backup and adds a warning.
 */
export async function takeFiles(taking: Taking, { id, base, baseSource }: CaptureRequest): Promise<Taken> {
  const before = base?.artifacts.find(({ role }) => role === MANIFEST)
  if (!base || !before || !baseSource) return take(taking, id, [])
  const manifest = join(taking.folder, 'before')
  await baseSource.toFile(before, manifest)
  try {
    return await take(taking, id, filesOf(base), manifest)
  } catch (error) {
    if (taking.context.signal.aborted || !CANNOT_BUILD.test(messageOf(error))) throw error
    const taken = await take(taking, id, [])
    return { ...taken, warnings: [...taken.warnings, `a full backup was taken instead of incremental: ${reasonIn(error)}`] }
  }
}

/** Matches the reasons for refusing an incremental backup: missing WAL summaries, a base from another cluster, or a version before 17. */
const CANNOT_BUILD = /(?:ERROR|error): .*(?:summar|system identifier|manifest|incremental backup)|option '--incremental/

const reasonIn = (error: unknown): string => /ERROR: +(.*)/.exec(messageOf(error))?.[1] ?? messageOf(error).split('\n')[0] ?? ''

async function take(taking: Taking, id: string, before: Artifact[], manifest?: string): Promise<Taken> {
  const { folder, sink } = taking
  const file = join(folder, 'manifest')
  for (const left of [file, `${file}.json`]) await rm(left, { force: true })
  const keeping = nodeCommand(PROGRAM, [file])
  const warnings: string[] = []
  const part = before.length === 0 ? 'base.tar' : `incremental-${before.length}.tar`
  const onSaid = (text: string) => warnings.push(...text.split('\n').flatMap((line) => /WARNING: +(.*)/.exec(line)?.[1] ?? []))
  const stages = [backupCommand(taking, id, manifest), keeping]
  const stored = await sink.store({ part, role: FILES, required: true, stages, onSaid }).catch((error: unknown) => {
    throw explained(error)
  })
  const facts = await readFile(`${file}.json`, 'utf8').catch(() => {
    throw new HoldfastError('INTEGRITY', 'pg_basebackup ended well, but its backup has no manifest', { object: part })
  })
  const kept = await sink.storeFile({ part: MANIFEST, role: MANIFEST, required: false, file })
  return {
    type: manifest === undefined ? 'full' : 'incremental',
    files: [...before, stored],
    manifest: kept,
    facts: JSON.parse(facts) as TakenFacts,
    warnings,
  }
}

/** Builds the pg_basebackup command. The backup includes no WAL, because the server archives it and need not retain any for the backup. */
function backupCommand({ binDir, connection, startFast }: Taking, id: string, manifest: string | undefined): Command {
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

function explained(error: unknown): unknown {
  const said = messageOf(error)
  const next = NEXT.find(([pattern]) => pattern.test(said))?.[1]
  if (next === undefined || !(error instanceof HoldfastError)) return error
  return new HoldfastError('SOURCE_UNFIT', said, { object: 'pg_basebackup', cause: error, next })
}

const NEXT: readonly [RegExp, string][] = [
  [
    /no pg_hba.conf entry for replication/,
    'add a line for replication to pg_hba.conf, like: host replication backup 10.0.0.5/32 scram-sha-256; then reload',
  ],
  [/must be superuser or replication role|permission denied to start WAL sender/, 'alter role <the role of connection> replication'],
  [/number of requested standby connections exceeds max_wal_senders/, 'raise max_wal_senders, which needs a restart'],
  [/can only write single tablespace to stdout/, 'use the driver postgres-physical, which backs up tablespaces'],
]
