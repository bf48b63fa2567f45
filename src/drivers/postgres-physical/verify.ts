/** Verification checks for physical backups. */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { VerificationCheck, Manifest } from '../../core/records.ts'
import { parseLsn } from '../../core/wal.ts'
import { run } from '../../process/run.ts'
import type { HealthCheckResult, RestoredInstance, UserDefinedCheck } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import { compareContent, runUserChecks } from '../../postgres/checks.ts'
import { checkCollations } from '../../postgres/preflight.ts'
import { type Client, withClient } from '../../postgres/client.ts'
import { readSequences } from '../../postgres/content.ts'
import { resolvePostgresUser, startInstance, stopInstance } from '../../postgres/instance.ts'
import { withReaders } from '../../postgres/snapshot-readers.ts'
import { longRunningEnvironment } from '../../postgres/session.ts'
import { readPhysicalContent } from './restore-point.ts'
import { getBackupReference, getPhysicalBackup } from './pitr-plan.ts'
import type { PhysicalEngine } from './engine.ts'
import { readControlData } from './recovery-settings.ts'
import type { ReplayStopPosition } from './replay.ts'
import { promoteRestoredInstance, STOP_FILE } from './restore.ts'

export interface PhysicalVerifySetup {
  binDir: string
  osUser?: string | undefined
}
export interface PhysicalVerifyOptions {
  depth: 'restore' | 'full'
  checks: readonly UserDefinedCheck[]
}

/**
 * Checks the replay position, the contents and the user's queries on a restored instance while replay is paused. At depth `full`, then
 * promotes the instance and runs pg_amcheck and, if checksums are enabled, pg_checksums.
 *
 * @returns One result per check. A failed check does not throw.
 */
export async function verifyPhysical(
  setup: PhysicalVerifySetup,
  context: DriverContext,
  manifest: Manifest,
  target: RestoredInstance,
  options: PhysicalVerifyOptions,
): Promise<VerificationCheck[]> {
  const collations = await withClient(target.connection, {}, checkCollations)
  const found = [
    ...(collations.ok ? [] : [informationalCheck(collations)]),
    ...(await checkReplayPosition(manifest, target)),
    ...(await checkContents(setup, context, manifest, target)),
    ...(await runUserChecks(target.connection, options.checks, context.signal)),
  ]
  return options.depth === 'full' ? [...found, ...(await checkPagesAndIndexes(setup, context, target, collations))] : found
}

/**
 * Reports different collation versions without failing, because the backup itself is intact. pg_amcheck decides whether the indexes are
 * valid on this host.
 */
const informationalCheck = ({ name, detail }: HealthCheckResult): VerificationCheck => ({
  name: `${name} (not judged)`,
  ok: true,
  expected: 'the versions that indexes were made with',
  actual: detail,
})

/** Checks the system identifier and that replay stopped exactly at the recorded position. */
async function checkReplayPosition(manifest: Manifest, target: RestoredInstance): Promise<VerificationCheck[]> {
  const { consistency } = manifest
  const stop = await readRecordedStop(target)
  const actual = await withClient(
    target.connection,
    {},
    async (client) =>
      (
        await client.query<{ system: string; lsn: string | null }>(
          `select system_identifier::text as system, case when pg_is_in_recovery() then pg_last_wal_replay_lsn()::text end as lsn from pg_control_system()`,
        )
      ).rows[0],
  )
  const lsn = actual?.lsn ?? stop?.lsn ?? 'unknown'
  const found: VerificationCheck[] = [
    {
      name: 'database system',
      ok: actual?.system === consistency.systemId,
      expected: consistency.systemId ?? 'unknown',
      actual: actual?.system ?? 'unknown',
    },
  ]
  const reason = stop?.reason ?? 'unknown'
  // The restore has already checked a point-in-time target. The recorded position applies only to a restore without a target.
  if (target.kind === 'new-instance')
    return [...found, { name: 'replay stopped', ok: stop !== undefined, expected: 'at the target', actual: `${reason}, ${lsn}` }]
  if (consistency.restorePoint) {
    const name = `"${consistency.restorePoint}"`
    return [
      ...found,
      { name: 'restore point', ok: reason.startsWith(`at restore point ${name}`), expected: `at restore point ${name}`, actual: reason },
      { name: 'position', ok: lsn === consistency.lsn, expected: consistency.lsn ?? 'unknown', actual: lsn },
    ]
  }
  const end = String(getPhysicalBackup(manifest).lsnStop ?? consistency.lsn ?? '0/0')
  return [
    ...found,
    {
      name: 'position',
      ok: lsn !== 'unknown' && parseLsn(lsn) >= parseLsn(end),
      expected: `${end}, the end of the backup, or later`,
      actual: lsn,
    },
  ]
}

async function readRecordedStop(target: RestoredInstance): Promise<ReplayStopPosition | undefined> {
  const text = await readFile(join(target.dir, STOP_FILE), 'utf8').catch(() => undefined)
  return text === undefined ? undefined : (JSON.parse(text) as ReplayStopPosition)
}

async function checkContents(
  { binDir }: PhysicalVerifySetup,
  { signal, onProgress }: DriverContext,
  manifest: Manifest,
  { connection, kind }: RestoredInstance,
): Promise<VerificationCheck[]> {
  const { content } = manifest
  if (kind === 'new-instance') return []
  if (!content) return [await checkRelationsOpen(connection)]
  return withReaders(connection, { signal }, async ({ clients: [reader] }) => {
    const client = reader as Client
    const options = { binDir, signal, onProgress: () => onProgress({ phase: 'contents' }) }
    // The same pg_dump prints the schema of the source and of the restored instance, so the two are comparable.
    const actual = { ...(await readPhysicalContent(client, connection, options)), sequences: await readSequences(client) }
    return compareContent(content, actual, { sequences: 'replayed' })
  })
}

/** Fallback for a backup without a barrier, whose contents cannot be compared: opens every relation. The name of the check says so. */
async function checkRelationsOpen(connection: string): Promise<VerificationCheck> {
  const name = 'canary (no barrier: contents not compared)'
  return withClient(connection, {}, async (client) => {
    const { rows } = await client.query<{ relations: number }>(
      `select count(pg_relation_size(oid))::int as relations from pg_class where relkind in ('r', 'i', 'm', 't')`,
    )
    return { name, ok: true, expected: 'every relation can be opened', actual: `${rows[0]?.relations} relations` }
  }).catch((error: unknown) => ({ name, ok: false, expected: 'every relation can be opened', actual: messageOf(error) }))
}

/**
 * Runs pg_amcheck and pg_checksums. They must run after all other checks, because pg_amcheck installs an extension and pg_checksums needs a
 * stopped server.
 */
async function checkPagesAndIndexes(
  setup: PhysicalVerifySetup,
  context: DriverContext,
  { connection, dir }: RestoredInstance,
  collations: HealthCheckResult,
): Promise<VerificationCheck[]> {
  const { signal, onProgress } = context
  const dataDir = join(dir, 'data')
  await promoteRestoredInstance(connection, signal)
  onProgress({ phase: 'amcheck' })
  const env = await withClient(connection, {}, (client) => longRunningEnvironment(client, connection, { writes: true }))
  const amcheck = await run(
    { program: join(setup.binDir, 'pg_amcheck'), args: ['--all', '--install-missing', '--heapallindexed', '--jobs=2'], env },
    { accept: [0, 1, 2], signal },
  )
  const found: VerificationCheck[] = [
    {
      name: 'amcheck',
      ok: amcheck.exitCode === 0,
      expected: 'no damage in tables and indexes',
      actual: `${summarizeOutput(amcheck, 'no damage in tables and indexes')}${amcheck.exitCode === 0 || collations.ok ? '' : `. ${collations.detail}`}`,
    },
  ]
  const control = await readControlData({ dataDir, binDir: setup.binDir, osUser: setup.osUser })
  if (control['Data page checksum version'] === '0') return found
  onProgress({ phase: 'page checksums' })
  await stopInstance({ dataDir })
  const sums = await run(
    {
      program: join(setup.binDir, 'pg_checksums'),
      args: ['--check', '-D', dataDir],
      user: resolvePostgresUser(setup.osUser),
      env: { LC_ALL: 'C' },
      cwd: '/',
    },
    { accept: [0, 1], signal },
  )
  await startInstance({ dataDir, binDir: setup.binDir, osUser: setup.osUser, signal })
  return [
    ...found,
    { name: 'page checksums', ok: sums.exitCode === 0, expected: 'no bad page', actual: summarizeOutput(sums, 'no bad page') },
  ]
}

function summarizeOutput({ exitCode, stdout, stderr }: { exitCode: number; stdout: string; stderr: string }, successText: string): string {
  return exitCode === 0 ? successText : `${stdout}${stderr}`.trim().split('\n').slice(0, 5).join(' ')
}

const LISTED = 'listed'
const ABSENT = 'absent'

/**
 * Checks that pgBackRest still lists the backup and its dependencies, and that its manifest has the recorded digest. Implements the
 * verification depth `list`, which reads no data files.
 */
export async function checkBackupListed(engine: PhysicalEngine, manifest: Manifest): Promise<VerificationCheck[]> {
  const { label, needs, manifestDigest } = getBackupReference(manifest)
  const { backups } = await engine.info()
  const has = (wanted: string) => backups.some((backup) => backup.label === wanted)
  const listed = [label, ...needs].map((wanted) => equalityCheck(`backup ${wanted}`, LISTED, has(wanted) ? LISTED : ABSENT))
  return [
    ...listed,
    equalityCheck(`engine manifest ${label}`, manifestDigest, has(label) ? await readManifestDigest(engine, label) : ABSENT),
  ]
}

function equalityCheck(name: string, expected: string, actual: string): VerificationCheck {
  return { name, ok: expected === actual, expected, actual }
}

/** A missing manifest fails the check. Other errors, such as an unreachable repository, are thrown so that the activity is retried. */
async function readManifestDigest(engine: PhysicalEngine, label: string): Promise<string> {
  try {
    return await engine.manifestDigest(label)
  } catch (error) {
    if (error instanceof HoldfastError && error.code === 'NOT_FOUND') return ABSENT
    throw error
  }
}
