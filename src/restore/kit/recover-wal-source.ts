/** Points a source that streams WAL at the server to which `recover` has restored its databases. */
import { getSourceConfig } from '../../config/lookup.ts'
import type { Config } from '../../config/schema.ts'
import { messageOf } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import { formatShortList } from '../../core/format.ts'
import { toWarnings } from '../../core/warnings.ts'
import { getTraits, loadDriver } from '../../drivers/registry.ts'
import { openSource } from '../../drivers/source.ts'
import { resolveConnection } from '../../postgres/connection/configured-connection.ts'
import { listConfiguredServers, replaceServers } from '../../postgres/connection/conninfo.ts'
import { formatAddress } from '../../postgres/privileges/login-rights.ts'
import { resolveSecret } from '../../util/settings/secrets.ts'
import { loadWithDatabases, resumeSchedules } from './recover-databases.ts'
import type { RecoveredInstallation, SourceOutcome } from './recover-source.ts'

/** Returns the sources whose `walSource` is `name`, without the databases that were dropped on purpose. */
const listLinkedSources = ({ sources, discovered }: Config, name: string): string[] =>
  Object.entries(sources).flatMap(([source, settings]) =>
    getTraits(settings).walSource === name && !discovered?.get(source)?.dropAccepted ? source : [],
  )

/** Returns true if a source needs no restore of its own, because its databases bring the data back. */
export function followsItsDatabases(config: Config, name: string): boolean {
  const settings = getSourceConfig(config, name)
  const { streamedArchive, group } = getTraits(settings)
  return streamedArchive !== undefined && !settings.host && !group && listLinkedSources(config, name).length > 0
}

/**
 * Lets such a source stream again, once all its databases are on one server. A server that is not prepared for that
 * gets warnings.
 */
export async function recoverWalSource(
  job: RecoveredInstallation & DriverContext,
  source: string,
): Promise<SourceOutcome> {
  const { recovered } = job
  const skip = (reason: string): SourceOutcome => {
    return { source, state: 'skipped', summary: `skipped, because ${reason}`, warnings: [], notes: [] }
  }
  const resolve = (config: Config, name: string) => resolveConnection(getTraits(getSourceConfig(config, name)))

  // The WAL of a server without the data would hide the end of the lost server's WAL.
  const before = await loadWithDatabases(recovered, job.config)
  const linked = listLinkedSources(before, source)
  const waiting = linked.filter((name) => getSourceConfig(before, name).awaitingRecovery)
  if (waiting.length > 0) return skip(`${formatShortList(waiting)} must be restored first`)
  const connections = await Promise.all(linked.map((name) => resolve(before, name).catch(() => '')))
  const [server, ...others] = new Map(connections.map((connection) => [formatAddress(connection), connection])).values()
  if (!server || others.length > 0) return skip('its databases are no longer on one known server')

  const path = ['sources', source, 'connection']
  const written = String(recovered.get(path))
  const edited = replaceServers(written, listConfiguredServers(server))
  if (edited !== written) {
    await recovered.set(path, edited)
    await recovered.set(['sources', source, 'ssh'], undefined)
  }
  await resumeSchedules(recovered, job.config, source)

  const config = await loadWithDatabases(recovered, job.config)
  const check = async () => {
    const settings = getSourceConfig(config, source)
    const context = { source, config: settings, connection: await resolve(config, source), secret: resolveSecret }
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
      `databases and tables that the dumps exclude are only in its backups: holdfast restore ${source} --time TIME`,
    ],
  }
}
