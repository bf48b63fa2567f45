/**
 * Points a source that streams WAL at the server to which `recover` has restored its databases, or leaves it off. The
 * old server may still answer, as in a rehearsal. Its slot belongs to the original installation.
 */
import { getSourceConfig } from '../../config/lookup.ts'
import type { Config } from '../../config/schema.ts'
import { messageOf } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import { formatShortList } from '../../core/format.ts'
import { findNewestPoint } from '../../core/points/selection-rules.ts'
import { toWarnings } from '../../core/warnings.ts'
import { getTraits, loadDriver } from '../../drivers/registry.ts'
import { openSource } from '../../drivers/source.ts'
import { listPointsWithForks } from '../../history/archived-timelines.ts'
import { readSystemId } from '../../history/live-clusters.ts'
import { getBastion, resolveConnection } from '../../postgres/connection/configured-connection.ts'
import { listConfiguredServers, parseConnection, replaceServers } from '../../postgres/connection/conninfo.ts'
import { formatAddress } from '../../postgres/privileges/login-rights.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { resolveSecret } from '../../util/settings/secrets.ts'
import { loadWithDatabases, resumeSchedules } from './recover-databases.ts'
import type { RecoveredInstallation, SourceOutcome } from './recover-source.ts'

/**
 * Returns the databases whose WAL the source `name` streams, without those that were dropped on purpose. Empty if it
 * streams none.
 */
export function listStreamedDatabases(config: Config, name: string): string[] {
  if (getTraits(getSourceConfig(config, name)).streamedArchive === undefined) return []
  return Object.entries(config.sources).flatMap(([source, settings]) =>
    getTraits(settings).walSource === name && !config.discovered?.get(source)?.dropAccepted ? source : [],
  )
}

/** Returns true if a source needs no restore of its own, because its databases bring the data back. */
export function followsItsDatabases(config: Config, name: string): boolean {
  const settings = getSourceConfig(config, name)
  return !settings.host && !getTraits(settings).group && listStreamedDatabases(config, name).length > 0
}

interface StreamRecovery extends RecoveredInstallation, DriverContext {
  /** The sources that this run has restored. */
  restored: readonly string[]
  /** For each server that this run has replayed, the command that restores all of it to the same state. */
  commands: ReadonlyMap<string, string>
}

/** Returns the connection string of a source, or an empty string if this machine lacks its secret. */
const findConnection = (config: Config, name: string): Promise<string> =>
  resolveConnection(getTraits(getSourceConfig(config, name))).catch(() => '')

/** Returns the databases that have left the server which the connection of the streaming source names. */
async function listMovedDatabases(job: StreamRecovery, config: Config, source: string): Promise<string[]> {
  const own = await findConnection(config, source)
  const stored = await listPointsWithForks(job, source).catch(() => undefined)
  const formerId = findNewestPoint(stored?.points ?? [])?.position?.systemId

  let ownId: Promise<string | undefined> | undefined
  const hasMoved = async (name: string) => {
    const isRestored = job.restored.includes(name)
    if (getSourceConfig(config, name).awaitingRecovery) return isRestored
    const connection = await findConnection(config, name)
    if (connection && own && formatAddress(connection) === formatAddress(own)) return false

    // Another address may be a standby, or another name. The old server may be lost, so it is asked last.
    const systemId = await readSystemId(connection)
    if (systemId === undefined) return isRestored
    if (formerId === undefined ? !isRestored : systemId === formerId) return false
    ownId ??= readSystemId(own)
    return systemId !== (await ownId)
  }
  const databases = listStreamedDatabases(config, source)
  const moved = await mapConcurrently(databases, hasMoved)
  return databases.filter((_, index) => moved[index])
}

/** Sets `awaitingRecovery`, which stops the stream and the schedules, and returns the outcome. */
async function leaveOff({ recovered }: StreamRecovery, source: string, reason: string, next: string) {
  await recovered.set(['sources', source, 'awaitingRecovery'], true)
  const summary = `streaming stays off, because ${reason}`
  return { source, state: 'skipped', summary, warnings: [], notes: [`next: ${next}`] } satisfies SourceOutcome
}

const formatManualSteps = ({ recovered }: StreamRecovery, source: string): string =>
  `point sources.${source} in ${recovered.file} at the new server, and repeat this command with --to ${source}=keep`

/** Lets a source stream with its connection as it is, unless one of its databases is now on another server. */
export async function keepWalSource(job: StreamRecovery, source: string): Promise<SourceOutcome> {
  const config = await loadWithDatabases(job.recovered, job.config)
  const moved = await listMovedDatabases(job, config, source)
  if (moved.length > 0) {
    const reason = `its connection does not name the server that now has ${formatShortList(moved)}`
    const next = `${formatManualSteps(job, source)}. To stream from the old server, remove walSource from those databases instead`
    return leaveOff(job, source, reason, next)
  }
  await resumeSchedules(job.recovered, job.config, source)
  return { source, state: 'kept', summary: 'kept as it is', warnings: [], notes: [] }
}

/**
 * Lets a source that {@link followsItsDatabases} stream again, once a database is back. The restored databases must be on
 * one server. A server that is not prepared for streaming gets warnings.
 */
export async function recoverWalSource(job: StreamRecovery, source: string): Promise<SourceOutcome> {
  const { recovered } = job

  // The WAL of each cluster is stored separately, so a database that still waits can be recovered later.
  const before = await loadWithDatabases(recovered, job.config)
  const { waiting = [], linked = [] } = Object.groupBy(listStreamedDatabases(before, source), (name) =>
    getSourceConfig(before, name).awaitingRecovery ? 'waiting' : 'linked',
  )
  if (linked.length === 0)
    return leaveOff(job, source, `${formatShortList(waiting)} must be restored first`, 'then repeat this command')
  const connections = await Promise.all(linked.map((name) => findConnection(before, name)))
  const [server, ...others] = new Map(connections.map((connection) => [formatAddress(connection), connection])).values()
  if (!server || others.length > 0) {
    const next = `remove walSource from the databases on other servers. Then ${formatManualSteps(job, source)}`
    return leaveOff(job, source, 'its databases are no longer on one known server', next)
  }

  // A secret reference can hide a part of the address, so only the resolved connection shows that the edit has worked.
  const path = ['sources', source, 'connection']
  await recovered.set(path, replaceServers(String(recovered.get(path)), listConfiguredServers(server)))
  if (!getBastion(parseConnection(server))) await recovered.set(['sources', source, 'ssh'], undefined)
  const config = await loadWithDatabases(recovered, job.config)
  const connection = await findConnection(config, source)
  if (!connection || formatAddress(connection) !== formatAddress(server)) {
    const problem = connection ? `does not name ${formatAddress(server)}` : 'has a secret that cannot be read here'
    return leaveOff(job, source, `its connection ${problem}`, formatManualSteps(job, source))
  }
  await resumeSchedules(recovered, job.config, source)

  const check = async () => {
    const settings = getSourceConfig(config, source)
    const context = { source, config: settings, connection, secret: resolveSecret }
    const { checks } = await openSource(await loadDriver(settings), context).preflight(job)
    return checks.flatMap(({ ok, report, detail, next }) =>
      !ok && report !== 'note' ? `${detail}. Next: ${next}` : [],
    )
  }
  const problems = await check().catch((error: unknown) => [messageOf(error)])
  return {
    source,
    state: 'restored',
    summary: `needs no restore of its own, and its connection now names ${formatAddress(server)}`,
    warnings: toWarnings(
      'check-failed',
      ...problems.map((problem) => `The new server is not ready for ${source}: ${problem}`),
    ),
    notes: [
      'next: prepare that server as docs/streaming.md says. holdfast doctor lists what is missing',
      `databases and tables that the dumps exclude are only in its backups: ${job.commands.get(source) ?? `holdfast restore ${source} --time TIME`}`,
      ...(waiting.length > 0
        ? [
            `restore ${formatShortList(waiting)} within the pitrWindow of ${source}, after which the lost server's WAL is pruned`,
          ]
        : []),
    ],
  }
}
