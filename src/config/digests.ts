/**
 * Computes digests of the settings on which all workers must agree. No secret enters a digest, and neither does a
 * setting that may differ between machines, such as the path of a key, of a program or of a scratch directory.
 */
import { hash } from 'node:crypto'
import canonicalize from 'canonicalize'
import { stepSchema } from '../applications/plan-steps-config.ts'
import { SOURCE_PARTS, type SourcePart } from '../contract/activity-effects.ts'
import { type RunTargets, STEPS_PREFIX } from '../contract/run-targets.ts'
import type { SourceTraits } from '../driver-kit/description.ts'
import { commonSourceFields } from '../driver-kit/source-config.ts'
import { getTraits } from '../drivers/registry.ts'
import { parseAnyConnection } from '../postgres/connection/conninfo.ts'
import { resolveSecret } from '../util/settings/secrets.ts'
import { mapSettings, type Setting } from '../util/settings/setting-kinds.ts'
import { listWrittenSources } from './discovery/server-sources.ts'
import { findWarmStandby, listReplicaTargets, listSourceRepositories } from './lookup.ts'
import { listGroupServers } from './nodes.ts'
import { type Config, type FailoverGroupConfig, type SourceConfig, sourceSchema } from './schema.ts'
import { findSourceGroup } from './sites.ts'

/** The digest of each part of a source. A part is absent if this machine cannot read the secret of its server. */
export type SourceDigests = Partial<Record<SourcePart, string>>
/** The digests of each source of the configuration file, by name. */
export type ConfigDigests = Record<string, SourceDigests>

/** The settings of drivers that belong to another part, or that change only how a backup is taken or checked. */
const NON_CONTENT_SETTINGS = [
  ...Object.keys(commonSourceFields),
  ...['schedules', 'pitrWindow', 'keepSnapshots', 'nodes', 'ssh', 'restore', 'verify', 'warmStandby'],
  ...['jobs', 'concurrency', 'compressionLevel', 'timeout', 'timeouts', 'startFast', 'trialStart'],
  ...['env', 'osUser', 'programs', 'scratch', 'service', 'patroni', 'tls'],
]

/** Stands for a secret reference that was not resolved. */
const UNRESOLVED = 'holdfast-unresolved'

const digest = (value: unknown): string => hash('sha256', canonicalize(value) ?? '').slice(0, 12)

/** Returns the name under which the configuration file has a source. For a discovered database, that is its server's. */
export const getWrittenName = ({ discovered }: Config, source: string): string =>
  discovered?.get(source)?.server ?? source

/** Returns the digests of all sources of the configuration file. Connects to no server. */
export async function digestConfig(config: Config): Promise<ConfigDigests> {
  const sources = Object.entries(listWrittenSources(config))
  return Object.fromEntries(
    await Promise.all(sources.map(async ([name, source]) => [name, await digestSettings(config, name, source)])),
  )
}

/** Returns the digests of one source of the configuration file, or undefined if the file lacks it. */
export async function digestSource(config: Config, name: string): Promise<SourceDigests | undefined> {
  const source = listWrittenSources(config)[name]
  return source && digestSettings(config, name, source)
}

/** Lists the parts in which a source differs. A part that one side does not know is not compared. */
export const listDifferingParts = (expected: SourceDigests, actual: SourceDigests | undefined): SourcePart[] =>
  SOURCE_PARTS.filter((part) => !actual || (expected[part] && actual[part] && expected[part] !== actual[part]))

async function digestSettings(config: Config, name: string, source: SourceConfig): Promise<SourceDigests> {
  const { archives = [], pitrWindow } = getTraits(source)
  const server = await locateSource(config, name, source)
  const overrides = Object.values(config.serverSources?.get(name)?.settings.allDatabases?.settings ?? {})
  const standbys = [findWarmStandby(source), ...overrides.map(({ warmStandby }) => warmStandby)].filter((own) => !!own)
  const standbyDigests = await Promise.all(standbys.map((standby) => digestWarmStandby(config, standby)))
  const plain = mapSettings(sourceSchema, source, ({ kind, value }) => (kind ? undefined : value))
  const repositories = listSourceRepositories(source).map((repository) => config.repositories[repository])
  const { recipients, breakGlass } = config.encryption
  return {
    ...(server && { server: digest(server) }),
    contents: digest(Object.fromEntries(Object.entries(plain).filter(([key]) => !NON_CONTENT_SETTINGS.includes(key)))),
    // The ID identifies a repository, whose path or endpoint may differ between machines.
    repositories: digest([
      listSourceRepositories(source),
      repositories.map((repository) => repository?.id),
      archives.map((archive) => config.archives[archive]?.repository),
    ]),
    retention: digest({
      rules: [source.retention, source.schedules, pitrWindow, 'keepSnapshots' in source && source.keepSnapshots],
      replicas: listReplicaTargets(source).map(({ kinds, newest, wal }) => ({ kinds, newest, wal })),
      archives: archives.map((archive) => config.archives[archive]?.keepWithin),
      transitions: repositories.map(
        (repository) => repository && 'transitions' in repository && repository.transitions,
      ),
    }),
    'encryption keys': digest([recipients.toSorted(), breakGlass]),
    ...(!standbyDigests.includes(undefined) && { 'warm standby': digest(standbyDigests.toSorted()) }),
  }
}

/** Returns the digest of a warm standby's server and database, or undefined if this machine cannot locate the server. */
export async function digestWarmStandby(
  config: Config,
  { server, database }: { server?: string; database?: string },
): Promise<string | undefined> {
  const location = await locateServer(config, server ?? '')
  return location && digest([server, digest(location), database])
}

/** The names that a step acts on. With `server`, the source is only the origin of the data. */
export interface TargetNames {
  source?: string
  server?: string
  group?: string
}

/**
 * Returns the settings that identify the live system that a step changes. The result is empty if the system is unknown
 * to this machine.
 */
export async function describeTarget(config: Config, { source, server, group }: TargetNames): Promise<RunTargets> {
  const digestEach = (key: string, settings: object | undefined): RunTargets => {
    const defined = Object.entries(settings ?? {}).filter(([, value]) => value !== undefined)
    return settings ? { [key]: Object.fromEntries(defined.map(([name, value]) => [name, digest(value)])) } : {}
  }
  if (server !== undefined) return digestEach(`servers.${server}`, await locateServer(config, server))
  if (source !== undefined) {
    const settings = config.sources[source]
    const found = settings && (await locateSource(config, source, settings))
    return digestEach(`sources.${source}`, found && { ...found, location: undefined, ...found.location })
  }

  // The settings of a site are no secrets, so a refusal can show them.
  const settings = config.failoverGroups[group ?? '']
  if (!settings) return {}
  const entries = listGroupServers(settings).flatMap(({ site, host, address, port, dataDir }) => {
    const prefix = settings.sites[site]?.nodes ? `sites.${site}.nodes.${host}` : `sites.${site}`
    return Object.entries({ host, address, port, dataDir }).map(([name, value]) => [`${prefix}.${name}`, String(value)])
  })
  return { [`failoverGroups.${group}`]: Object.fromEntries(entries) }
}

/** Returns the digest of each of the user's steps of a failover group, or else of the warm standby of a source. */
export function describeUserSteps(config: Config, { group, source }: TargetNames): RunTargets {
  const { before = [], after = [] } = config.failoverGroups[group ?? '']?.steps ?? {}
  const steps =
    group === undefined
      ? (findWarmStandby(config.sources[source ?? ''])?.steps ?? [])
      : [...before, ...after].flatMap((entry) => (entry.type === 'parallel' ? entry.steps : [entry]))
  const keepShared = ({ kind, value }: Setting) => {
    if (kind !== 'address') return kind === undefined || kind === 'verbatim' ? value : undefined
    return value.includes('://') ? omitLogin(value) : value.match(/\b(host|hostaddr|port)\s*=\s*\S+/g)?.join()
  }
  const entries = steps.map((step) => [step.name, digest(mapSettings(stepSchema, step, keepShared))])
  return entries.length > 0 ? { [`${STEPS_PREFIX}${group ?? source}`]: Object.fromEntries(entries) } : {}
}

/** Returns the names for a key of the result of {@link describeTarget}. */
export function parseTargetKey(key: string): TargetNames {
  const name = key.slice(key.indexOf('.') + 1)
  if (key.startsWith('servers.')) return { server: name }
  return key.startsWith('sources.') ? { source: name } : { group: name }
}

async function locateServer(config: Config, name: string) {
  const settings = config.servers[name]
  const location = settings && (await locateDatabase(settings))
  // The database of the connection is only the one to log in to.
  return location && { ...location, dbname: undefined }
}

async function locateSource(config: Config, name: string, source: SourceConfig) {
  const { path, urls = [], nodes, ...traits } = getTraits(source)
  const database = traits.connection === undefined ? {} : await locateDatabase(traits)
  const servers = await Promise.all(urls.map((url) => readWithoutSecrets(url, omitLogin)))
  if (!database || servers.includes(undefined)) return undefined

  // With a failover group or nodes, the current primary replaces the address in the connection string.
  const group = findSourceGroup(config, name)
  const members = group ? locateSites(group) : nodes?.map(({ host, address }) => [host, address])
  const location = members ? { members, dbname: 'dbname' in database && database.dbname } : database
  const overrides = Object.entries(config.serverSources?.get(name)?.settings.allDatabases?.settings ?? {})
  const elsewhere = await Promise.all(
    overrides.flatMap(([database, own]) =>
      own.connection ? locateDatabase(own).then((found) => [database, found]) : [],
    ),
  )
  if (elsewhere.some(([, found]) => !found)) return undefined
  const dataDir = 'dataDir' in source ? source.dataDir : undefined
  return { driver: source.driver, worker: source.host, location, elsewhere, servers, path, dataDir }
}

const locateSites = (group: FailoverGroupConfig) =>
  listGroupServers(group)
    .map(({ site, host, address, port, dataDir }) => [site, host, address, port, dataDir].join(' '))
    .sort()

/** Returns the host, port and database of a libpq connection string, with the defaults of the environment. */
function locateDatabase({ connection = '', ssh }: Pick<SourceTraits, 'connection' | 'ssh'>) {
  const { PGHOST, PGPORT, PGDATABASE } = process.env
  return readWithoutSecrets(connection, (text) => {
    const { host, hostaddr, port, dbname } = parseAnyConnection(text)
    return {
      host: hostaddr || host || PGHOST || 'localhost',
      port: port || PGPORT || '5432',
      dbname: dbname || PGDATABASE,
      bastion: ssh?.host,
    }
  })
}

/** Returns a URL without its login, query and fragment. */
const omitLogin = (url: string): string => url.replace(/^(\w+:\/\/)?.*@/, '$1').replace(/[?#].*/, '')

/**
 * Extracts the parts of an address that are not secret. Its references are resolved only if those parts depend on them,
 * so a machine without the password gets the same result. Returns undefined if a needed reference cannot be resolved.
 */
async function readWithoutSecrets<T>(address: string, extract: (text: string) => T): Promise<T | undefined> {
  try {
    const parts = extract(address.replace(/\$\{[^}]*\}/g, UNRESOLVED))
    if (!JSON.stringify(parts).includes(UNRESOLVED)) return parts
  } catch {
    // The reference stands for the whole address, or for several parameters.
  }
  return resolveSecret(address)
    .then((text) => extract(text.trim()))
    .catch(() => undefined)
}
