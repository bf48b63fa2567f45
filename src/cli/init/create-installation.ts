/** Writes the files of a new installation: the configuration, the encryption identity and the signing key. */
import { mkdir, rm } from 'node:fs/promises'
import { basename, dirname, join, resolve } from 'node:path'
import { loadConfig } from '../../config/load.ts'
import { CONFIG_SOURCE, getConfigEntry } from '../../config/lookup.ts'
import { assignSourceNames } from '../../config/discovery/server-sources.ts'
import { fileExistsError, writeNewFile } from '../../util/filesystem/new-file.ts'
import { appendDatabase } from '../../postgres/connection/conninfo.ts'
import { createCatalog } from '../../repository/catalog/catalog.ts'
import { openSigner } from '../../repository/key-files.ts'
import { createVerifier, generateSigningKey } from '../../repository/catalog/signing.ts'
import { DEFAULT_CONFIG_FILE } from '../../config/read-file.ts'
import { formatColumns, formatBytes } from '../../core/format.ts'
import { errors } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { type ConnectionParams, formatConnection } from '../../postgres/connection/client.ts'
import { checkAgeKeys } from '../../repository/stream/artifact-sink.ts'
import { run } from '../../util/process/run.ts'
import { isAccessiblePath } from '../../util/filesystem/missing-files.ts'
import { formatRepositoryLocation } from '../../repository/stores/registry.ts'
import type { DiscoveredDatabase, DiscoveredServer } from '../../monitoring/doctor/find-server-and-databases.ts'
import { initNewLocation, type NewLocation, parseNewLocation, storeCredentials } from '../../repository/new-location.ts'
import { initRepository, openStore } from '../../repository/stores/open.ts'
import {
  ARCHIVES_YAML,
  CLUSTER_SOURCE,
  renderClusterSource,
  selectAdminDatabase,
  WAL_SOURCE_YAML,
} from './continuous.ts'

type InitPaths = Awaited<ReturnType<typeof planInitPaths>>

type InstallationOptions = {
  isFrequent?: boolean
  /** Adds a source with base backups and WAL streaming. */
  isContinuous?: boolean
  isOneByOne?: boolean
  location?: NewLocation
  connectionFile?: string
}

/**
 * Resolves the paths of the files that `init` writes. `keys` is a directory, by default `keys` next to the
 * configuration file.
 *
 * @throws INPUT_INVALID if any of the files exists.
 */
export async function planInitPaths(options: { config: string; keys?: string }) {
  const config = resolve(options.config)
  const keys = resolve(options.keys ?? join(dirname(config), 'keys'))
  const files = {
    config,
    identityFile: join(keys, 'identity.txt'),
    signingKeyFile: join(keys, 'signing.pem'),
    passwordFile: join(keys, 'postgres-password'),
    restorePasswordFile: join(keys, 'postgres-restore-password'),
  }
  for (const file of Object.values(files)) if (await isAccessiblePath(file)) throw fileExistsError(file)
  return { ...files, keys }
}

/**
 * Creates the keys, a repository and the configuration file. If `server` is given, adds a server source for its
 * databases. An existing repository ID is not changed.
 *
 * @param options - With `isFrequent`, the databases are backed up every 15 minutes instead of once a day. `location`
 *   replaces the folder `repository` next to the configuration file. With `isOneByOne`, each database gets its own
 *   entry instead. With `connectionFile`, the configuration refers to that file, which has the connection string.
 * @returns The paths and public keys, the sources, and the advice to print. A password file is set only if its login
 *   has a password.
 */
export async function createInstallation(
  files: InitPaths,
  server?: DiscoveredServer,
  options: InstallationOptions = {},
) {
  const { config, keys, identityFile, signingKeyFile } = files
  const {
    isFrequent,
    isOneByOne,
    connectionFile,
    location = parseNewLocation(`folder:${join(dirname(config), 'repository')}`),
  } = options
  // This goes first, so that wrong credentials leave no files that would prevent another attempt.
  if (options.location) await initNewLocation(location)
  const identity = (await run({ program: 'age-keygen', args: [] })).stdout
  const recipient = /public key: (age1\w+)/.exec(identity)?.[1]
  if (!recipient) throw errors.processFailed('age-keygen printed no public key', { object: 'age-keygen' })
  const { privateKeyPem, publicKey } = generateSigningKey()
  const databases = await nameSources(server?.databases ?? [])
  const keyId = `key-${new Date().getUTCFullYear()}`

  const repository = formatRepositoryLocation(location.config)
  await createFolder(dirname(config))
  for (const folder of options.location ? [keys] : [repository, keys]) await createFolder(folder, 0o700)
  const repositoryId = await initRepository(location.config)
  await writeNewFile(identityFile, identity, 0o600)
  await checkAgeKeys([recipient], identityFile).catch(async (error: unknown) => {
    await rm(identityFile)
    throw error
  })
  await writeNewFile(signingKeyFile, privateKeyPem, 0o600)
  const passwordFile = await storePassword(connectionFile ? undefined : server?.params, files.passwordFile)
  const restorePasswordFile = await storePassword(server?.restoreLogin, files.restorePasswordFile)
  const settings = Object.entries(await storeCredentials(location, keys, 'hot'))
    .map(([key, value]) => `    ${key}: ${key === 'type' ? value : JSON.stringify(value)}`)
    .join('\n')
  const archives = server && options.isContinuous ? ARCHIVES_YAML : ''
  const policy = (archives && WAL_SOURCE_YAML) + (isFrequent ? FREQUENT_POLICY : DAILY_POLICY)
  let sources = server
    ? renderSourcesYaml(server, isOneByOne ? databases : undefined, { ...files, connectionFile }, policy)
    : renderSourceEntry('orders', EXAMPLE_CONNECTION, policy)
  if (server && archives) {
    const connection = formatBackupLogin(server, { ...files, connectionFile })
    sources += renderClusterSource(appendDatabase(connection, selectAdminDatabase(server)))
  }
  const installation = { config, repository, repositoryId, identityFile, signingKeyFile, recipient, publicKey }
  await writeNewFile(config, renderConfigTemplate({ ...installation, keyId, archives, sources, settings }), 0o644)
  if (server && !isOneByOne) await recordDatabases(config, databases)
  return {
    ...installation,
    passwordFile,
    restorePasswordFile,
    sources: databases.map(({ source, name }) => ({ source, database: name })),
    keepSafe: [
      'Run holdfast keys export, and keep the recovery kit on another machine. Among other files, it holds',
      `  ${identityFile}: without it nobody can read the backups`,
      `Keep ${signingKeyFile} secret: with it, backups can be forged. If it is lost, make a new one`,
    ],
    next: nextSteps(config, server !== undefined),
  }
}

function nextSteps(config: string, hasServer: boolean): string[] {
  if (process.env['HOLDFAST_IN_CONTAINER']) return []
  const configFlag = resolve(DEFAULT_CONFIG_FILE) === config ? '' : ` --config ${quoteShellArg(config)}`
  // If Holdfast runs from a clone, `holdfast` may not be on PATH.
  const holdfast = process.env['HOLDFAST_COMMAND'] ?? 'holdfast'
  const steps = [
    [`  ${holdfast} up${configFlag}`, '# takes and verifies the first backups, and serves the page'],
    [`  ${holdfast} service install${configFlag}`, '# keeps Holdfast running, also after a reboot'],
  ]
  return ['', hasServer ? 'Next:' : `Next, fill in the sources in ${config}, then:`, ...formatColumns(steps)]
}

async function createFolder(path: string, mode?: number): Promise<void> {
  await mkdir(path, { recursive: true, mode }).catch((cause: NodeJS.ErrnoException) => {
    const next = 'run holdfast init in a folder that you can write to, such as a new folder in your home directory'
    throw errors.inputInvalid(`Cannot create the folder ${path}: ${cause.code}`, { object: path, next, cause })
  })
}

/**
 * Writes the password of a login, escaped for single quotes in a connection string. Returns undefined if there is no
 * password.
 */
async function storePassword(login: ConnectionParams | undefined, file: string): Promise<string | undefined> {
  if (!login?.['password']) return undefined
  await writeNewFile(file, login['password'].replace(/[\\']/g, '\\$&'), 0o600)
  return file
}

interface NamedDatabase extends DiscoveredDatabase {
  /** The name under which the database is listed in the `sources` section of the configuration. */
  source: string
}

/** The name of the server source. */
const SERVER_SOURCE = 'all-databases'

/** Assigns a valid, unique source name to each database that is backed up. */
export async function nameSources(databases: readonly DiscoveredDatabase[]): Promise<NamedDatabase[]> {
  const selected = databases.filter(({ leftOut }) => leftOut === undefined)
  const isFree = (source: string) => ![SERVER_SOURCE, CLUSTER_SOURCE, CONFIG_SOURCE].includes(source)
  const names = await assignSourceNames(
    selected.map(({ name }) => name),
    isFree,
  )
  return selected.map((database) => ({ ...database, source: names.get(database.name) as string }))
}

/** Writes the first inventory of the server source, so that its databases are sources before any worker has run. */
async function recordDatabases(file: string, databases: readonly NamedDatabase[]): Promise<void> {
  const { repositories, signing } = await loadConfig(file)
  const store = await openStore('hot', getConfigEntry('repository', repositories, 'hot'))
  const catalog = createCatalog({
    store,
    signer: await openSigner(signing),
    verifier: createVerifier(signing.publicKeys),
  })
  const entries = databases.map(({ name, source }) => ({ database: name, source }))
  await catalog.appendInventory(SERVER_SOURCE, entries, undefined).finally(() => store.close())
}

/** Formats a connection string with a secret reference to `passwordFile` in place of the password. */
const formatLogin = ({ password, ...params }: ConnectionParams, passwordFile: string): string =>
  formatConnection(params) + (password ? ` password='\${file:${passwordFile}}'` : '')

const formatBackupLogin = ({ params }: DiscoveredServer, files: InitPaths & { connectionFile?: string }): string =>
  files.connectionFile ? `\${file:${files.connectionFile}}` : formatLogin(params, files.passwordFile)

/** Renders the YAML entries of the `sources` section: one for the server, or one for each of `listed`. */
function renderSourcesYaml(
  server: DiscoveredServer,
  listed: readonly NamedDatabase[] | undefined,
  files: InitPaths & { connectionFile?: string },
  policy: string,
): string {
  const { restoreLogin, superuser } = server
  const connection = formatBackupLogin(server, files)
  const login = {
    superuser,
    restore: restoreLogin && JSON.stringify(formatLogin(restoreLogin, files.restorePasswordFile)),
  }
  const unreadable = JSON.stringify(server.databases.flatMap(({ name, isUnreadable }) => (isUnreadable ? name : [])))
  if (!listed) {
    const selection = `    allDatabases:                # each database is a source with these settings, also one that is created later
      exclude: ${unreadable}                # databases that need no backup; * matches any text
#      settings:                 # settings of single databases
#        orders: { retention: { keepLast: 30 } }
`
    return renderSourceEntry(SERVER_SOURCE, JSON.stringify(connection), policy, {
      ...login,
      scope: 'each database',
      selection,
    })
  }
  const entries = listed.map(({ name, source, bytes: size }, index) => {
    const scope = `one database${size === undefined ? '' : `, ${formatBytes(size)} when this was written`}`
    const selection = index === 0 && unreadable !== '[]' ? `    ignoreDatabases: ${unreadable}\n` : ''
    return renderSourceEntry(source, JSON.stringify(appendDatabase(connection, name)), policy, {
      ...login,
      scope,
      selection,
    })
  })
  return entries.join('\n')
}

/** The connection of the placeholder source that is written if no server was found. */
const EXAMPLE_CONNECTION =
  '$' + '{env:ORDERS_DSN}   # host=db.example.com dbname=orders user=backup password=… sslmode=verify-full'

/** The settings that say how often a database is backed up and verified, and how long its backups are kept. */
const DAILY_POLICY = `    schedules:
      logical:   { calendar: "daily 03:30" }
      retention: { calendar: "daily 05:00" }
    retention: { keepLast: 7, weekly: 4, monthly: 12 }
    autoVerify: true             # restores every new backup to a private instance and compares it
    freshness: 25h               # holdfast status reports STALE if the newest backup is older`

/** Has no retention schedule, because retention runs after each backup that lets a recovery point expire. */
export const FREQUENT_POLICY = `    schedules:
      logical: { calendar: "every 15m" }     # stores the changes since the last full backup, which is at most a week old
      verify:  { calendar: "daily 03:30" }   # restores the newest backup to a private instance and compares it
    retention: { keepWithin: 6h, hourly: 24, daily: 7, weekly: 4, monthly: 12 }
    freshness: 1h                # holdfast status reports STALE if the newest backup is older, or if a verification is overdue`

function renderSourceEntry(
  source: string,
  connection: string,
  policy: string,
  { scope = 'one database', selection = '', superuser = true, restore = '' } = {},
): string {
  const off = restore ? '' : '#'
  return `  ${/^(?!null$)[a-z]/.test(source) ? source : `"${source}"`}:
    driver: postgres-logical     # pg_dump of ${scope}
    connection: ${connection}
${selection}${off}    restore:                     # a superuser or an owner with CREATEDB, only for restores into the live database
${off}      connection: ${restore || `"user=postgres password='\${file:/path}'"`}
${superuser ? '' : '    rolePasswords: false         # only a superuser may read them\n'}    repository: hot
${policy}
#    verify:
#      checks:                   # your own checks of the restored database
#        - { name: there are tables, sql: "select count(*) > 0 from pg_tables where schemaname = 'public'" }
`
}

type TemplateValues = Record<
  | 'config'
  | 'settings'
  | 'repositoryId'
  | 'recipient'
  | 'identityFile'
  | 'signingKeyFile'
  | 'publicKey'
  | 'keyId'
  | 'archives'
  | 'sources',
  string
>

/** Renders the holdfast.yaml that `init` writes: a valid configuration with commented examples of further options. */
function renderConfigTemplate(values: TemplateValues): string {
  const quoted = (text: string) => JSON.stringify(text)
  return `# Holdfast. docs/config.md explains every key, and holdfast doctor checks this file.
# Write secrets as references: \${env:NAME} or \${file:/path}.

temporal:
  address: 127.0.0.1:7233        # holdfast up starts a server here
  namespace: default

repositories:
  hot:                           # stores the recovery points. To move them: holdfast repository move hot s3://bucket/prefix
${values.settings}
    id: ${values.repositoryId}   # writes are refused if the store has another ID, or none

repositoryCheck: { calendar: "Sun 06:00" }   # looks for damage, and reads all stored data once in 13 weeks

encryption:
  recipients: [${values.recipient}]
  identityFile: ${quoted(values.identityFile)}   # verification and restores need it
#  breakGlass: age1…             # an emergency key to keep offline; it can also decrypt all backups

signing:
  keyId: ${values.keyId}
  privateKeyFile: ${quoted(values.signingKeyFile)}
  publicKeys:
    ${values.keyId}: ${quoted(values.publicKey)}

${values.archives}sources:
${values.sources}
  ${CONFIG_SOURCE}:               # this file itself
    driver: files                # any folder; files that look like secrets are left out
    root: ${quoted(dirname(values.config))}
    include: [${quoted(`/${basename(values.config)}`)}]
    repository: hot
    schedules:
      scheduled: { calendar: "daily 04:00" }
      retention: { calendar: "daily 05:00" }
    autoVerify: true

#  orders-physical:              # the whole cluster by pgBackRest, with point-in-time recovery. Without pgBackRest: engine basebackup
#    driver: postgres-physical
#    connection: \${env:ORDERS_DSN}
#    host: db1                   # on that host: holdfast worker --roles host:db1
#    stanza: orders
#    pgbackrestConfig: /etc/pgbackrest.conf
#    repository: hot
#    schedules:
#      full:        { calendar: "Sun 02:00", keepWithin: 90d, yearly: 7 }
#      incremental: { calendar: "Mon-Sat 02:00", keepWithin: 30d }
#      walSwitch:   { calendar: "hourly" }
#    pitrWindow: 7d              # how far back point-in-time recovery reaches: docs/retention.md

#failoverGroups:                 # a primary and its standby: see docs/failover.md
`
}
