/** Writes the files of a new installation: the configuration, the encryption identity and the signing key. */
import { mkdir, rm, writeFile } from 'node:fs/promises'
import { basename, dirname, join, resolve } from 'node:path'
import { generateSigningKey } from '../../repository/catalog/signing.ts'
import { DEFAULT_CONFIG_FILE } from '../../config/load.ts'
import { repositorySchema } from '../../config/schema/repositories.ts'
import { formatBytes } from '../../core/format.ts'
import { errors, type HoldfastError } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { formatConnection } from '../../postgres/client.ts'
import { checkAgeKeys } from '../../repository/stream/artifact-sink.ts'
import { run } from '../../process/run.ts'
import { isAccessiblePath } from '../../repository/stores/missing-files.ts'
import { initRepository } from '../../repository/stores/open.ts'
import type { DiscoveredDatabase, DiscoveredServer } from './find-server-and-databases.ts'

type InitPaths = Awaited<ReturnType<typeof planInitPaths>>

/**
 * Resolves the paths of the files that `init` writes. `keys` is a directory, by default `keys` next to the configuration file.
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
  }
  for (const file of Object.values(files)) if (await isAccessiblePath(file)) throw fileExistsError(file)
  return { ...files, keys }
}

/**
 * Creates the keys, a folder repository and the configuration file. If `server` is given, adds a source for each of its selected databases.
 * An existing repository ID is not changed.
 *
 * @returns The paths and public keys, the sources, and the advice to print. `passwordFile` is set only if the connection has a password.
 */
export async function createInstallation(files: InitPaths, server?: DiscoveredServer) {
  const { config, keys, identityFile, signingKeyFile, passwordFile } = files
  const identity = (await run({ program: 'age-keygen', args: [] })).stdout
  const recipient = /public key: (age1\w+)/.exec(identity)?.[1]
  if (!recipient) throw errors.processFailed('age-keygen printed no public key', { object: 'age-keygen' })
  const { privateKeyPem, publicKey } = generateSigningKey()
  const databases = nameSources(server?.databases ?? [])
  const keyId = `key-${new Date().getUTCFullYear()}`

  await mkdir(dirname(config), { recursive: true })
  const repository = join(dirname(config), 'repository')
  await mkdir(repository, { recursive: true, mode: 0o700 })
  await mkdir(keys, { recursive: true, mode: 0o700 })
  await writeNewFile(identityFile, identity, 0o600)
  await checkAgeKeys([recipient], identityFile).catch(async (error: unknown) => {
    await rm(identityFile)
    throw error
  })
  await writeNewFile(signingKeyFile, privateKeyPem, 0o600)
  const password = server?.params['password']
  if (password !== undefined) await writeNewFile(passwordFile, escapePassword(password), 0o600)
  const repositoryId = await initRepository(repositorySchema.parse({ type: 'folder', path: repository }))
  const sources = server ? renderSourcesYaml(server, databases, passwordFile) : EXAMPLE_SOURCE
  const installation = { config, repository, repositoryId, identityFile, signingKeyFile, recipient, publicKey }
  await writeNewFile(config, renderConfigTemplate({ ...installation, keyId, sources }), 0o644)
  return {
    ...installation,
    passwordFile: password === undefined ? undefined : passwordFile,
    sources: databases.map(({ source, name }) => ({ source, database: name })),
    keepSafe: [
      'Keep copies of these on another machine, separate from the backups:',
      `  ${identityFile}: without it nobody can read the backups`,
      `  the public key ${keyId}=${publicKey}: it verifies the signatures of your backups`,
      `Keep ${signingKeyFile} secret: with it, backups can be forged. If it is lost, make a new one`,
    ],
    next: nextSteps(config, databases[0]?.source),
  }
}

function nextSteps(config: string, source: string | undefined): string[] {
  const configFlag = resolve(DEFAULT_CONFIG_FILE) === config ? '' : ` --config ${quoteShellArg(config)}`
  // If Holdfast runs from a clone, `holdfast` may not be on PATH.
  const holdfast = process.env['HOLDFAST_COMMAND'] ?? 'holdfast'
  if (source === undefined) return [`Next: fill in ${config}, then run ${holdfast} doctor${configFlag}`]
  return [
    'Next:',
    `  ${holdfast} up${configFlag}   # leave it running, and open a second terminal`,
    `  ${holdfast} backup ${source} --verify full${configFlag}`,
  ]
}

/**
 * Writes a file that must not exist yet.
 *
 * @throws INPUT_INVALID if the file exists or cannot be written.
 */
export async function writeNewFile(file: string, text: string, mode: number): Promise<void> {
  await writeFile(file, text, { mode, flag: 'wx' }).catch((error: NodeJS.ErrnoException) => {
    if (error.code === 'EEXIST') throw fileExistsError(file)
    throw errors.inputInvalid(`Cannot write ${file}: ${error.message}`, { object: file, cause: error })
  })
}

function fileExistsError(file: string): HoldfastError {
  return errors.inputInvalid(`Cannot write ${file}: it already exists`, {
    object: file,
    next: 'choose other names: holdfast init --config <file> --keys <folder>',
  })
}

export interface NamedDatabase extends DiscoveredDatabase {
  /** The name under which the database is listed in the `sources` section of the configuration. */
  source: string
}

/** Assigns a valid, unique source name to each database that is backed up. */
export function nameSources(databases: readonly DiscoveredDatabase[]): NamedDatabase[] {
  // The template uses this name for the source that backs up the configuration.
  const taken = new Set(['holdfast-config'])
  return databases
    .filter(({ leftOut }) => leftOut === undefined)
    .map((database) => {
      const plain = toSourceName(database.name)
      let source = plain
      for (let count = 2; taken.has(source); count++) source = `${plain.slice(0, 58)}-${count}`
      taken.add(source)
      return { ...database, source }
    })
}

function toSourceName(name: string): string {
  const plain = name
    .normalize('NFKD')
    .replaceAll(/\p{M}/gu, '')
    .toLowerCase()
    .replaceAll(/[^a-z0-9_-]+/g, '-')
    .replace(/^[-_]+|-+$/g, '')
  return plain.slice(0, 63) || 'database'
}

/** Escapes a password for use inside single quotes in a connection string. */
const escapePassword = (password: string): string => password.replace(/[\\']/g, '\\$&')

/** Renders the YAML entries of the `sources` section. The password is written as a secret reference to `passwordFile`. */
function renderSourcesYaml({ params, superuser }: DiscoveredServer, databases: readonly NamedDatabase[], passwordFile: string): string {
  const { password, ...publicParameters } = params
  return databases
    .map(({ name, source, bytes: size }) => {
      const connection =
        formatConnection(publicParameters, { dbname: name }) + (password === undefined ? '' : ` password='\${file:${passwordFile}}'`)
      const sizeNote = size === undefined ? '' : `, ${formatBytes(size)} when this was written`
      return renderSourceEntry(source, JSON.stringify(connection), { sizeNote, superuser })
    })
    .join('\n')
}

/** The placeholder source that is written if no server was found. */
const EXAMPLE_SOURCE = renderSourceEntry(
  'orders',
  '$' + '{env:ORDERS_DSN}   # host=db.example.com dbname=orders user=backup password=… sslmode=verify-full',
)

function renderSourceEntry(source: string, connection: string, { sizeNote = '', superuser = true } = {}): string {
  return `  ${/^(?!null$)[a-z]/.test(source) ? source : `"${source}"`}:
    driver: postgres-logical     # pg_dump of one database${sizeNote}
    connection: ${connection}
${superuser ? '' : '    rolePasswords: false         # only a superuser may read them\n'}    repository: hot
    schedules:
      logical:   { calendar: "daily 03:30" }
      retention: { calendar: "daily 05:00" }
    retention: { keepLast: 7, weekly: 4, monthly: 12 }
    verify:
      restore: weekly            # restores the newest backup to a private instance and compares it
#      checks:                   # your own checks of the restored database
#        - { name: there are tables, sql: "select count(*) > 0 from pg_tables where schemaname = 'public'" }
    freshness: 25h               # holdfast status reports STALE if the newest backup is older
`
}

type TemplateValues = Record<
  'config' | 'repository' | 'repositoryId' | 'recipient' | 'identityFile' | 'signingKeyFile' | 'publicKey' | 'keyId' | 'sources',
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
  hot:                           # stores the recovery points
    type: folder
    path: ${quoted(values.repository)}
    id: ${values.repositoryId}   # writes are refused if the folder has another ID, or none
#  hot:                          # the same on S3 or a compatible server; then run: holdfast repository init hot
#    type: s3
#    bucket: backups
#    region: eu-central-1
#    endpoint: https://s3.example.com     # leave it out for AWS
#    accessKeyId: \${env:AWS_ACCESS_KEY_ID}
#    secretAccessKey: \${env:AWS_SECRET_ACCESS_KEY}

encryption:
  recipients: [${values.recipient}]
  identityFile: ${quoted(values.identityFile)}   # verification and restores need it
#  breakGlass: age1…             # an emergency key to keep offline; it can also decrypt all backups

signing:
  keyId: ${values.keyId}
  privateKeyFile: ${quoted(values.signingKeyFile)}
  publicKeys:
    ${values.keyId}: ${quoted(values.publicKey)}

sources:
${values.sources}
  holdfast-config:               # this file itself
    driver: files                # any folder; files that look like secrets are left out
    root: ${quoted(dirname(values.config))}
    include: [${quoted(`/${basename(values.config)}`)}]
    repository: hot
    schedules:
      scheduled: { calendar: "daily 04:00" }
      retention: { calendar: "daily 05:00" }
    verify: { restore: weekly }

#  orders-physical:              # the whole cluster by pgBackRest, with point-in-time recovery. Without pgBackRest: engine basebackup
#    driver: postgres-physical
#    connection: \${env:ORDERS_DSN}
#    host: db1                   # on that host: holdfast worker --roles host:db1
#    stanza: orders
#    pgbackrestConfig: /etc/pgbackrest.conf
#    repository: hot
#    schedules:
#      full:        { calendar: "Sun 02:00", retention: 90d, yearly: 7 }
#      incremental: { calendar: "Mon-Sat 02:00", retention: 30d }
#      walSwitch:   { calendar: "hourly" }
#    pitrWindow: 7d              # how far back point-in-time recovery reaches: docs/retention.md

#failoverGroups:                 # a primary and its standby: see docs/failover.md
`
}
