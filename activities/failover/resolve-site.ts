/**
 * Resolves the configuration of a failover site into the form that `src/failover` needs, including secrets and WAL
 * archive commands.
 */
import { dirname } from 'node:path'
import type { Config, FailoverGroupConfig } from '../../src/config/schema.ts'
import { resolveSecret } from '../../src/util/settings/secrets.ts'
import { parseDurationMs } from '../../src/core/format.ts'
import { errors } from '../../src/core/errors.ts'
import { createPgbackrestClient } from '../../src/drivers/postgres-physical/pgbackrest/client.ts'
import {
  fetchFromAny,
  pushToAll,
  withRestoreCommand,
} from '../../src/drivers/postgres-physical/pgbackrest/wal-transfer.ts'
import { findSiteArchive } from '../../src/failover/checks/wal-commands.ts'
import { DEFAULT_SEGMENT_BYTES } from '../../src/core/wal/lsns.ts'
import type { ArchiveReader } from '../../src/driver-kit/capabilities.ts'
import { queryValue } from '../../src/postgres/connection/client.ts'
import { giveToPostgres } from '../../src/postgres/instance/isolated-instance.ts'
import { withControlFileDir } from '../../src/failover/control-data.ts'
import type { ArchivePush } from '../../src/failover/archive-status.ts'
import { getRebuildPaths } from '../../src/failover/rebuild/progress-file.ts'
import { findLeader, resolveSiteBinDir, type Site, withSite } from '../../src/failover/site.ts'
import { requireLocalSite } from '../../src/failover/site-location.ts'
import type { ArchiveGet } from '../../src/postgres/replication/wal-files.ts'
import { listStreamSlots } from '../../src/temporal/wal-streams.ts'
import { type AttemptContext, withContext } from '../runtime/heartbeat-context.ts'
import type { Services } from '../runtime/services.ts'
import { listSiteServers } from '../../src/config/nodes.ts'

/**
 * Returns the configuration of a failover group.
 *
 * @throws NOT_FOUND if the name is unknown.
 */
export function getFailoverGroup(config: Config, name: string): FailoverGroupConfig {
  const group = config.failoverGroups[name]
  if (group) return group
  const known = Object.keys(config.failoverGroups)
  const next =
    known.length > 0
      ? `choose one of ${known.join(', ')}`
      : 'add one to failoverGroups in holdfast.yaml: docs/failover.md shows how'
  throw errors.notFound(
    `There is no failover group "${name}"; ${known.length > 0 ? `the configuration has ${known.join(', ')}` : 'failoverGroups is empty'}`,
    { object: name, next, details: { isUnknownName: true } },
  )
}

/**
 * Returns a site with its passwords and program directory resolved. For a Patroni cluster, asks the nodes which of them
 * leads.
 *
 * @throws NOT_FOUND if the group has no such site.
 */
export const resolveSite = async (group: FailoverGroupConfig, name: string, signal?: AbortSignal): Promise<Site> =>
  findLeader(await resolveNode(group, name, undefined, signal))

/**
 * Like {@link resolveSite}, without any connection. For a Patroni cluster, returns the node on `host`, or else the
 * first node.
 */
export async function resolveNode(
  group: FailoverGroupConfig,
  name: string,
  host?: string,
  signal?: AbortSignal,
): Promise<Site> {
  const site = group.sites[name]
  if (!site)
    throw errors.notFound(`There is no site "${name}"; the failover group has ${Object.keys(group.sites).join(', ')}`, {
      object: name,
      details: { isUnknownName: true },
    })
  const servers = listSiteServers(site)
  const server = servers.find((candidate) => candidate.host === host) ?? servers[0]
  const binDir = await resolveSiteBinDir(server)
  const password = group.database.password && (await resolveSecret(group.database.password))
  const replicationPassword =
    group.database.replicationPassword && (await resolveSecret(group.database.replicationPassword))
  return {
    ...server,
    ...(site.nodes && { cluster: servers }),
    name,
    binDir,
    database: { ...group.database, password, replicationPassword },
    signal,
  }
}

/**
 * Resolves a site, as its node on `host`, and the group's other site. The other site is missing while a drill simulates
 * its loss.
 */
export async function resolveSitePair(
  group: FailoverGroupConfig,
  name: string,
  host?: string,
): Promise<[Site, Site | undefined]> {
  const other = Object.keys(group.sites).find((site) => site !== name)
  return [await resolveNode(group, name, host), other === undefined ? undefined : await resolveNode(group, other)]
}

/** Returns the name of the group's other site. */
export function getOtherSiteName(group: FailoverGroupConfig, name: string): string {
  const other = Object.keys(group.sites).find((site) => site !== name)
  if (!other) throw errors.configInvalid(`The failover group of ${name} has only one site`, { object: name })
  return other
}

/** Returns the milliseconds that a clean shutdown may take before the processes are killed. */
export function getStopTimeoutMs({ fence }: FailoverGroupConfig): number {
  const stopFence = fence.find((entry) => entry.type === 'stop-instance')
  return parseDurationMs(stopFence?.timeout ?? '10s')
}

/** Identifies a site in the input of an activity. */
export interface SiteRef {
  group: string
  site: string
}

/** The dependencies of the steps that act on a site. */
export type SiteServices = Pick<Services, 'config' | 'store' | 'repositoryDriver'>

/** The context of a step that acts on one site. */
export interface SiteJob extends AttemptContext {
  services: SiteServices
  group: FailoverGroupConfig
  /** The site. For a Patroni cluster, the node on the activity's host, or else the leader. */
  site: Site
  /** Resolves another site of the group, as its leader. */
  getSite(name: string): Promise<Site>
  reportPhase(phase: string): void
}

type SiteStep = (job: SiteJob, input: never) => Promise<unknown>
type SiteActivity<Step> = Step extends (job: SiteJob, input: infer Input) => infer Result
  ? (input: SiteRef & Input) => Result
  : never

/**
 * Wraps functions that act on a site as activities. Each activity takes the names of the group and the site, and passes
 * the resolved site to its function.
 */
export function createSiteActivities<Steps extends Record<string, SiteStep>>(services: SiteServices, steps: Steps) {
  const bind = (step: SiteStep) =>
    withContext(async (input: SiteRef, context) => {
      const group = getFailoverGroup(services.config, input.group)
      const getSite = (name: string) => resolveSite(group, name, context.signal)
      const reportPhase = (phase: string) => context.onProgress({ phase })
      const node = await resolveNode(group, input.site, context.host, context.signal)
      const server = node.host === context.host ? node : await findLeader(node)
      const site = { ...server, streamSlots: listStreamSlots(services.config, input.group) }
      return step({ ...context, services, group, site, getSite, reportPhase }, input as never)
    })
  const activities = Object.entries(steps).map(([name, step]) => [name, bind(step)])
  return Object.fromEntries(activities) as { [Name in keyof Steps]: SiteActivity<Steps[Name]> }
}

/**
 * Like {@link createSiteActivities}, for steps that use a site's files, processes or supervisor. Each activity first
 * checks that the site is on this machine, and throws WRONG_HOST otherwise.
 *
 * @param localSiteKey - The field of the input that names the site on whose host the steps run.
 */
export function createLocalSiteActivities<Steps extends Record<string, SiteStep>>(
  services: SiteServices,
  steps: Steps,
  localSiteKey: 'site' | 'primary' = 'site',
) {
  const guard = (step: SiteStep) => async (job: SiteJob, input: never) => {
    await requireLocalSite(...(await resolveSitePair(job.group, input[localSiteKey], job.host)))
    return step(job, input)
  }
  const guarded = Object.entries(steps).map(([name, step]) => [name, guard(step)])
  return createSiteActivities(services, Object.fromEntries(guarded) as Steps)
}

/** The pgBackRest commands that write and read the WAL archive of a failover group on one site. */
export interface SiteWalCommands {
  push: ArchivePush
  get: ArchiveGet
  /**
   * Calls `use` with a `restore_command` for pg_rewind that reads the repositories that answer now. Aborts the signal
   * if one of them goes silent. The command uses the temporary path that the data directory has during a rebuild.
   */
  withRestoreCommand(use: (restoreCommand: string, signal?: AbortSignal) => Promise<unknown>): Promise<unknown>
}

/**
 * Builds the archive commands from the group's pgBackRest source. Returns undefined if the group has no such source.
 */
export function createWalCommands(config: Config, group: FailoverGroupConfig, site: Site): SiteWalCommands | undefined {
  const archive = findSiteArchive(config, group, site)
  if (!archive) return undefined
  const { osUser, signal } = site
  const clients = archive.configFiles.map((pgbackrestConfig) =>
    createPgbackrestClient({ pgbackrestConfig, stanza: archive.stanza, osUser }),
  )
  return {
    push: ({ path, pgPath }) => pushToAll(clients, path, { pgPath, signal }),
    async get(segment, into) {
      await giveToPostgres(dirname(into), osUser)
      // pgBackRest needs the control file, which a fenced site does not have in the usual location.
      const { isFound, failures } = await withControlFileDir(site, (pgPath) =>
        fetchFromAny(clients, segment, into, { pgPath, signal }),
      )
      if (failures.length === clients.length) throw failures[0]
      return isFound
    },
    withRestoreCommand: (use) =>
      withRestoreCommand(clients, { pgPath: getRebuildPaths(site.dataDir).rebuild, signal }, use),
  }
}

/**
 * Returns the WAL archive of a group's source, which is opened on first use. Without a source, it is empty.
 *
 * @param running - A site that answers. It identifies the cluster.
 */
export function openGroupArchive(
  services: Pick<Services, 'repositoryDriver'>,
  { source }: FailoverGroupConfig,
  running: Site,
): ArchiveReader {
  let opened: Promise<ArchiveReader | undefined> | undefined
  const connect = async () => {
    if (source === undefined) return undefined
    const sql = 'select system_identifier::text from pg_control_system()'
    const systemId = await withSite(running, (client) => queryValue(client, sql))
    return (await services.repositoryDriver(source)).pointInTime?.openArchive?.(systemId)
  }
  const open = () => (opened ??= connect())
  return {
    list: async () => (await open())?.list() ?? { segmentBytes: DEFAULT_SEGMENT_BYTES, segments: [], histories: {} },
    has: async (segment) => (await open())?.has(segment) ?? false,
    fetch: async (segment, to) => (await open())?.fetch(segment, to) ?? false,
  }
}
