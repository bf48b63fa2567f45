/** The pgBackRest engine. Its recovery points reference backups in a pgBackRest repository, which also holds the WAL. */
import { hasErrorCode } from '../../../core/errors.ts'
import { computePitrWindows } from '../../../core/pitr-plan.ts'
import type { Manifest, VerificationCheck } from '../../../core/records.ts'
import { parseConnection } from '../../../postgres/client.ts'
import type { PointInTime } from '../../capabilities.ts'
import type { SourcePreflightCheck } from '../../job.ts'
import { equalCheck, requiredCheck } from '../../kit/checks.ts'
import type { PgbackrestConfig } from '../config.ts'
import type { PhysicalEngine } from '../engine.ts'
import { getPhysicalBackup, getRestorePointFields, rejectSequenceTarget, selectBaseAcrossSystems } from '../pitr-bases.ts'
import { backup, discardBackups } from './backup.ts'
import type { StanzaInfo } from './client.ts'
import { getBackupReference } from './config-file.ts'
import { importer } from './import.ts'
import { expireArchive, findBases } from './prune-wal.ts'
import { listDatabaseSystems, openStanza, type Stanza } from './stanza.ts'

const pointInTime: PointInTime<PgbackrestConfig> = {
  /**
   * Selects the base backup and timeline for a point-in-time recovery. pgBackRest lists the available backups. Holdfast's manifests supply
   * each backup's restore point name and transaction ID, which pgBackRest does not record.
   */
  async plan({ config }, target, manifests) {
    rejectSequenceTarget(target)
    const systems = await listDatabaseSystems(openStanza(config))
    const candidates = systems.map(({ archive, backups }) => {
      const bases = backups.flatMap((base) => {
        const manifest = manifests.find(({ reference }) => reference?.label === base.label)
        if (manifest) return { ...base, ...getRestorePointFields(manifest) }
        // If manifests are given, only backups that have one are candidates. Holdfast makes no guarantees about other backups.
        return manifests.length === 0 ? base : []
      })
      return { archive, bases }
    })
    const { label, timeline } = selectBaseAcrossSystems(candidates, target)
    return { label, timeline, pointId: systems.flatMap(({ backups }) => backups).find((base) => base.label === label)?.pointId }
  },
  async window({ config }) {
    const systems = await listDatabaseSystems(openStanza(config))
    const all = systems.toReversed().map(({ archive, backups }) => computePitrWindows(archive, backups))
    return { windows: all.flatMap(({ windows }) => windows), gaps: all.flatMap(({ gaps }) => gaps) }
  },
  findBases: ({ config }, retention) => findBases(openStanza(config), retention),
  pruneWal: ({ config }, retention) => expireArchive(openStanza(config), retention),
}

export const pgbackrestEngine: PhysicalEngine<PgbackrestConfig> = {
  programs: [{ program: 'pgbackrest', purpose: 'takes physical backups', args: ['version'] }],
  serverPrograms: [],
  describeArchiver: ({ pgbackrestConfig, stanza }) => ({
    command: `pgbackrest --config=${pgbackrestConfig} --stanza=${stanza} archive-push %p`,
    program: 'pgbackrest',
  }),
  async preflight({ config }, _, { systemId }) {
    const stanza = openStanza(config)
    const [version, info] = await Promise.all([stanza.version(), stanza.info()])
    return { versions: { pgbackrest: version }, checks: [checkStanza(stanza.name, info, systemId)] }
  },
  backup,
  openArchive: ({ config }) => openStanza(config),
  async openBackup({ config, connection, manifest }) {
    const stanza = openStanza(config)
    const reference = getBackupReference(manifest)
    await stanza.requireUnchanged(reference)
    const recorded = getPhysicalBackup(manifest)
    const { user: role = recorded.role ?? 'postgres', dbname: database = recorded.database ?? role } = parseConnection(connection)
    return {
      archive: stanza,
      role,
      database,
      restoreFiles: (dirs, context) => stanza.restore(reference.label, dirs, context),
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
      delete: ({ config }, label) => deleteBackup(openStanza(config), label),
      dependents: ({ config }, label) => openStanza(config).listDependents(label),
      discard: discardBackups,
    },
  },
}

/** Checks that the stanza exists and belongs to this cluster. The stanza of another cluster would reject its WAL. */
function checkStanza(name: string, info: StanzaInfo, systemId: string): SourcePreflightCheck {
  const failed = (problem: string, next: string) => requiredCheck('stanza', false, `the stanza ${name} ${problem}`, next)
  if (!info.exists) return failed('does not exist', `run pgbackrest --stanza=${name} stanza-create on the host of the database`)
  if (info.systemId !== systemId)
    return failed(
      `belongs to the database system ${info.systemId}, but the source is ${systemId}`,
      `use another stanza for this cluster; after an upgrade of PostgreSQL run pgbackrest --stanza=${name} stanza-upgrade`,
    )
  return requiredCheck('stanza', true, `the stanza ${name} holds ${info.backups.length} backups, ${countFullBackups(info)} of them full`)
}

const countFullBackups = ({ backups }: StanzaInfo): number => backups.filter(({ type }) => type === 'full').length

/**
 * Deletes a pgBackRest backup, and the WAL that is older than the oldest remaining backup. Newer WAL is kept, because restoring a remaining
 * backup may replay WAL that was written after that backup ended.
 */
async function deleteBackup(stanza: Stanza, label: string): Promise<void> {
  await stanza.expire(label)
  const fulls = countFullBackups(await stanza.info())
  if (fulls > 0) await stanza.expireWal(fulls)
}

/** Checks that pgBackRest still lists the backup and its dependencies, and that its manifest has the recorded digest. */
async function checkBackupListed(stanza: Stanza, manifest: Manifest): Promise<VerificationCheck[]> {
  const { label, dependsOn, manifestDigest } = getBackupReference(manifest)
  const listed = (await stanza.info()).backups.map((entry) => entry.label)
  // A missing manifest fails the check. Other errors, such as an unreachable repository, are thrown so that the activity is retried.
  const readDigest = () =>
    stanza.manifestDigest(label).catch((error) => (hasErrorCode(error, 'NOT_FOUND') ? 'absent' : Promise.reject(error)))
  return [
    ...[label, ...dependsOn].map((name) => equalCheck(`backup ${name}`, 'listed', listed.includes(name) ? 'listed' : 'absent')),
    equalCheck(`engine manifest ${label}`, manifestDigest, listed.includes(label) ? await readDigest() : 'absent'),
  ]
}
