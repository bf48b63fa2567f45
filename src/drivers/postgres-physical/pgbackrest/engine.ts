/**
 * The pgBackRest engine. Its recovery points reference backups in a pgBackRest repository, which also holds the WAL.
 */
import { hasErrorCode } from '../../../core/errors.ts'
import type { RecoveryWindows } from '../../../core/wal/pitr-plan.ts'
import { createSilentContext } from '../../../core/progress.ts'
import type { Manifest, VerificationCheck } from '../../../core/records/schemas.ts'
import { parseConnection } from '../../../postgres/connection/client.ts'
import type { PointInTime, StoredPointLister } from '../../../driver-kit/capabilities.ts'
import type { ReplayStopTarget, SourcePreflightCheck } from '../../../driver-kit/job.ts'
import { equalCheck, requiredCheck, warningCheck } from '../../../driver-kit/checks.ts'
import { switchWalAndAwaitArchive } from '../archiver-health.ts'
import type { PgbackrestConfig } from '../config.ts'
import type { PhysicalEngine } from '../engine.ts'
import {
  computeWindowsAcrossSystems,
  getPhysicalBackup,
  getRestorePointFields,
  rejectSequenceTarget,
  selectBaseAcrossSystems,
} from '../pitr-bases.ts'
import { backup, discardBackups } from './backup.ts'
import { catchUpWal, findReplicaBlocker, hasWalInAny } from './catch-up.ts'
import type { StanzaInfo } from './client.ts'
import { getBackupReference } from './config-file.ts'
import { importer } from './import.ts'
import { expireArchive, findBases } from './prune-wal.ts'
import { listDatabaseSystems, openStanza, type Stanza } from './stanza.ts'
import { describeArchiver } from './wal-commands.ts'

/**
 * Selects the base backup and timeline for a point-in-time recovery. pgBackRest lists the available backups. Holdfast's
 * manifests supply each backup's restore point name and transaction ID, which pgBackRest does not record.
 *
 * @throws The errors of `choosePitrBase`.
 */
export async function planStanzaRecovery(stanza: Stanza, target: ReplayStopTarget, manifests: readonly Manifest[]) {
  rejectSequenceTarget(target)
  const systems = await listDatabaseSystems(stanza)
  const candidates = systems.map(({ systemId, archive, backups }) => {
    const bases = backups.flatMap((base) => {
      const manifest = manifests.find(({ reference }) => reference?.label === base.label)
      if (manifest) return { ...base, ...getRestorePointFields(manifest) }
      // If manifests are given, only backups that have one are candidates. Holdfast makes no guarantees about other
      // backups.
      return manifests.length === 0 ? base : []
    })
    return { systemId, archive, bases }
  })
  const { label, timeline } = selectBaseAcrossSystems(candidates, target)
  return {
    label,
    timeline,
    pointId: systems.flatMap(({ backups }) => backups).find((base) => base.label === label)?.pointId,
  }
}

/**
 * Returns the recovery windows of a stanza. With `listPoints`, a window can start only at a backup that has a recovery
 * point.
 */
export async function readStanzaWindows(stanza: Stanza, listPoints?: StoredPointLister): Promise<RecoveryWindows> {
  const labels = listPoints && new Set((await listPoints()).map(({ label }) => label))
  const systems = await listDatabaseSystems(stanza)
  return computeWindowsAcrossSystems(
    systems.map((system) => ({ ...system, bases: system.backups.filter(({ label }) => labels?.has(label) ?? true) })),
  )
}

const pointInTime: PointInTime<PgbackrestConfig> = {
  plan: ({ config }, target, manifests) => planStanzaRecovery(openStanza(config), target, manifests),
  window: ({ config }, listPoints) => readStanzaWindows(openStanza(config), listPoints),
  switchWal: (source) =>
    switchWalAndAwaitArchive(
      { ...source, ...createSilentContext() },
      { hasWal: (wal) => hasWalInAny(source.config, wal) },
    ),
  catchUpWal: ({ config }, context, last) => catchUpWal(config, context, last),
  findBases: ({ config }, retention) => findBases(openStanza(config), retention),
  async pruneWal({ config }, retention) {
    const skipReason = await findReplicaBlocker(config)
    return skipReason
      ? { segments: 0, bytes: 0, skipReason, unhealthy: true }
      : expireArchive(openStanza(config), retention)
  },
}

export const pgbackrestEngine: PhysicalEngine<PgbackrestConfig> = {
  programs: [{ program: 'pgbackrest', purpose: 'takes physical backups', args: ['version'] }],
  serverPrograms: [],
  describeArchiver,
  async preflight({ config }, _, { systemId }) {
    const stanza = openStanza(config)
    const [version, info, settings] = await Promise.all([stanza.version(), stanza.info(), stanza.settings()])
    return {
      versions: { pgbackrest: version },
      checks: [checkStanza(config, info, systemId), ...checkSingleRepository(config, settings)],
    }
  },
  backup,
  openArchive: ({ config }) => openStanza(config),
  async openBackup({ config, connection, manifest }) {
    const stanza = openStanza(config)
    const reference = getBackupReference(manifest)
    await stanza.requireUnchanged(reference)
    const recorded = getPhysicalBackup(manifest)
    const { user: role = recorded.role ?? 'postgres', dbname: database = recorded.database ?? role } =
      parseConnection(connection)
    return {
      archive: stanza,
      role,
      database,
      restoreFiles: (dirs, context, part) => stanza.restore(reference.label, dirs, context, part?.omitted),
      restoreCommand: stanza.restoreCommand,
    }
  },
  listTablespaces: ({ config }, manifest) => openStanza(config).tablespaces(getBackupReference(manifest).label),
  explainNoInPlace: ({ dataDir, stanza }) =>
    dataDir === undefined
      ? `restore to a new instance; or set dataDir of the source of ${stanza}, and service.stop and service.start, like [systemctl, stop, postgresql@15-main]`
      : undefined,
  pointInTime,
  capabilities: {
    importer,
    externalRepository: {
      check: ({ config }, manifest) => checkBackupListed(openStanza(config), manifest),
      verify({ config, signal }, manifest) {
        const reference = manifest && getBackupReference(manifest)
        return openStanza(config).verify(signal, reference && [reference.label, ...reference.dependsOn])
      },
      delete: ({ config }, label) => deleteBackup(config, label),
      dependents: ({ config }, label) => openStanza(config).listDependents(label),
      discard: discardBackups,
    },
  },
}

/** Checks that the stanza exists and belongs to this cluster. The stanza of another cluster would reject its WAL. */
function checkStanza(
  { stanza: name, pgbackrestConfig }: PgbackrestConfig,
  info: StanzaInfo,
  systemId: string,
): SourcePreflightCheck {
  const failed = (problem: string, next: string) =>
    requiredCheck('stanza', false, `the stanza ${name} ${problem}`, next)
  if (!info.exists)
    return failed(
      'does not exist',
      `run pgbackrest --config=${pgbackrestConfig} --stanza=${name} stanza-create on the host of the database`,
    )
  if (info.systemId !== systemId)
    return failed(
      `belongs to the database system ${info.systemId}, but the source is ${systemId}`,
      `use another stanza for this cluster; after an upgrade of PostgreSQL run pgbackrest --stanza=${name} stanza-upgrade`,
    )
  return requiredCheck(
    'stanza',
    true,
    `the stanza ${name} holds ${info.backups.length} backups, ${countFullBackups(info)} of them full`,
  )
}

/**
 * Returns a failed check if the configuration file has a repository other than `repo1`, because no backup ever goes
 * there.
 */
function checkSingleRepository(
  { pgbackrestConfig }: PgbackrestConfig,
  settings: Record<string, string>,
): SourcePreflightCheck[] {
  const other = Object.keys(settings)
    .find((option) => /^repo(?!1-)\d+-/.test(option))
    ?.split('-')[0]
  const detail = `${other} in ${pgbackrestConfig} receives WAL but never a backup, so nothing can be restored from it`
  const next =
    'give that repository its own configuration file, and list it in replicas of the source: docs/two-regions.md'
  return other ? [warningCheck('pgBackRest repositories', false, detail, next)] : []
}

const countFullBackups = ({ backups }: StanzaInfo): number => backups.filter(({ type }) => type === 'full').length

/**
 * Deletes a pgBackRest backup, and the WAL that is older than the oldest remaining backup. Newer WAL is kept, because
 * restoring a remaining backup may replay WAL that was written after that backup ended. All WAL is kept while another
 * repository may need it.
 */
async function deleteBackup(config: PgbackrestConfig, label: string): Promise<void> {
  const stanza = openStanza(config)
  const isWalNeeded = (await findReplicaBlocker(config)) !== undefined
  await stanza.expire(label)
  const fulls = countFullBackups(await stanza.info())
  if (fulls > 0 && !isWalNeeded) await stanza.expireWal(fulls)
}

/**
 * Checks that pgBackRest still lists the backup and its dependencies, and that its manifest has the recorded digest.
 */
async function checkBackupListed(stanza: Stanza, manifest: Manifest): Promise<VerificationCheck[]> {
  const { label, dependsOn, manifestDigest } = getBackupReference(manifest)
  const listed = (await stanza.info()).backups.map((entry) => entry.label)
  // A missing manifest fails the check. Other errors, such as an unreachable repository, are thrown so that the
  // activity is retried.
  const readDigest = () =>
    stanza.manifestDigest(label).catch((error) => (hasErrorCode(error, 'NOT_FOUND') ? 'absent' : Promise.reject(error)))
  return [
    ...[label, ...dependsOn].map((name) => ({
      ...equalCheck('backup-listed', `backup ${name}`, 'listed', listed.includes(name) ? 'listed' : 'absent'),
      object: name,
    })),
    {
      ...equalCheck(
        'engine-manifest',
        `engine manifest ${label}`,
        manifestDigest,
        listed.includes(label) ? await readDigest() : 'absent',
      ),
      object: label,
    },
  ]
}
