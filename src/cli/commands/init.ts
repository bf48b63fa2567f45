/** Implements the commands that initialize an installation: `init`, `repository init` and `repository attach`. */
import { dirname } from 'node:path'
import { InvalidArgumentError, Option } from 'commander'
import { loadConfig } from '../../config/load.ts'
import { getConfigEntry } from '../../config/lookup.ts'
import { saveRepositoryId } from '../../config/edit-repository.ts'
import { repositoryId } from '../../repository/config.ts'
import { hasRepositoryObjects } from '../../repository/foreign-files.ts'
import { formatRepositoryLocation, URL_FORMATS } from '../../repository/stores/registry.ts'
import { resolveArgumentSecret } from '../../util/settings/secrets.ts'
import { formatColumns, formatBytes, printable } from '../../core/format.ts'
import { errors, EXIT, messageOf } from '../../core/errors.ts'
import { findBinDir } from '../../postgres/programs.ts'
import { ensureBackupPrograms } from '../../util/programs/required-programs.ts'
import {
  findRepositoryId,
  findRepositoryMarker,
  initRepository,
  replaceRepositoryMarker,
} from '../../repository/stores/open.ts'
import { repositoryMovedError } from '../../repository/stores/repository-id.ts'
import { prompt } from '../confirm.ts'
import { AS_OF_OPTION, collectRepeated, type CommandContext, DETACH_OPTION, EarlyExit } from '../context.ts'
import { runMove } from './move.ts'
import { runUndelete } from './undelete.ts'
import { createInstallation, planInitPaths } from '../init/create-installation.ts'
import {
  addRestoreLogin,
  type DiscoveredServer,
  findServer,
  INIT_EXAMPLE,
} from '../../monitoring/doctor/find-server-and-databases.ts'
import { parseNewLocation } from '../../repository/new-location.ts'
import { formatWarnings } from '../../results/format-result.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import { adviseOnPatroni, CLUSTER_SOURCE, isManagedByPatroni, requireStreamableServer } from '../init/continuous.ts'

const SETTING_OPTION = [
  '--setting <key=value>',
  'further setting of the new repository, like checksums=false; repeatable',
  collectRepeated,
] as const

/** Registers `init` and the `repository` commands. */
export function addInitCommands(program: CliCommand): void {
  program
    .command('init')
    .description('write a configuration for the databases of a PostgreSQL server')
    .option('--connection <string>', 'server to inspect, as postgres://… (default: PGHOST or a local server)')
    .option('--restore-connection <string>', "login for restores in place and copy-backs, as 'user=… password=…'")
    .option('--no-connection', 'write a template, without looking for a server')
    .option('--repository <url>', 'where to store the backups, like s3://bucket/prefix (default: a new folder)')
    .option(...SETTING_OPTION)
    .option('--keys <folder>', 'new folder for the keys (default: "keys" next to the configuration)')
    .option('--frequent', 'back up every 15 minutes, and verify once a day (default: ask on a terminal)')
    .option('--no-frequent', 'back up once a day, and verify every backup')
    .option('--continuous', 'also stream the WAL, to recover the server to any second')
    .option('--one-by-one', 'list each database as a source; later databases then get no backup')
    .handle(runInit)

  const repository = program.command('repository').description('create, attach, check, move or undelete a repository')
  repository
    .command('init <name>')
    .description('create a new repository, and write its ID into the configuration')
    .option('--id <uuid>', 'ID that the configuration already contains (default: random)', parseRepositoryId)
    .handle(runRepositoryInit)
  repository
    .command('attach <name>')
    .description('write the ID of an existing repository into the configuration')
    .option('--force', 'let a store that the repository was moved from accept writes again')
    .handle(runRepositoryAttach)
  repository
    .command('check [repository]')
    .description('find damaged and missing objects, in one repository or in all')
    .addOption(
      new Option('--read <data>', 'data to read; part is the next thirteenth')
        .choices(['all', 'part', 'none'])
        .default('all'),
    )
    .option('--repair', 'replace damaged and missing objects by intact copies from replicas', false)
    .option(...DETACH_OPTION)
    .startsWorkflow('checkRepository')
  repository
    .command('move <name> <url>')
    .description('move all history to another store')
    .addHelpText('after', `\nThe URL is one of: ${URL_FORMATS}`)
    .option(...SETTING_OPTION)
    .option('--no-wait', 'switch without waiting for running backups, which then fail')
    .handle(runMove)
  repository
    .command('undelete <name>')
    .description('preview the recovery of deleted and overwritten objects in a versioned bucket')
    .option(AS_OF_OPTION[0], 'undo the changes after this time (default: all)', AS_OF_OPTION[2])
    .option('--yes', 'make the changes')
    .handle(runUndelete)
}

interface InitOptions {
  keys?: string
  repository?: string
  setting?: string[]
  /** False if the user passed `--no-connection`. */
  connection?: string | false
  restoreConnection?: string
  /** Undefined if the user passed neither `--frequent` nor `--no-frequent`. */
  frequent?: boolean
  continuous?: boolean
  oneByOne?: boolean
}

async function runInit(context: CommandContext, options: InitOptions): Promise<void> {
  const { keys, connection, restoreConnection, frequent, continuous: isContinuous, repository, setting } = options
  if (setting && repository === undefined)
    throw errors.inputInvalid('--setting needs --repository', { object: '--setting', next: 'add --repository <url>' })
  const location = repository === undefined ? undefined : parseNewLocation(repository, setting)
  const files = await planInitPaths({ config: context.options.config, keys })
  let server =
    connection === false
      ? undefined
      : await findServer({ connection: connection && (await readConnectionOption(connection)) })
  if (restoreConnection !== undefined) {
    if (!server)
      throw errors.inputInvalid('--restore-connection needs a server', { object: '--connection', next: INIT_EXAMPLE })
    server = await addRestoreLogin(server, await readConnectionOption(restoreConnection))
  }
  if (isContinuous) {
    if (!server)
      throw errors.inputInvalid('--continuous needs a server', { object: '--connection', next: INIT_EXAMPLE })
    server = { ...server, warnings: [...server.warnings, ...(await requireStreamableServer(server))] }
  }
  const needsPermanentSlot = isContinuous && server && (await isManagedByPatroni(server))
  const isServerMissing = !server && connection !== false
  const isFrequent = frequent ?? (server !== undefined && !isContinuous && (await askForFrequentBackups(context)))
  await ensureBackupPrograms()
  // A mounted secret can be replaced later, so its contents are not copied.
  const connectionFile = /^\$\{file:(\/[^}]+)\}$/.exec(connection || '')?.[1]
  const installation = await createInstallation(files, server, {
    isFrequent,
    isContinuous,
    location,
    connectionFile,
    isOneByOne: options.oneByOne,
  })
  if (server && needsPermanentSlot)
    server = { ...server, warnings: [...server.warnings, ...(await adviseOnPatroni(installation.config))] }
  const { address, version, provider, databases, warnings } = server ?? {}
  context.output.result(
    {
      ...installation,
      isFrequent,
      isContinuous,
      server: server && { address, version, provider, databases, warnings },
    },
    [
      ...(server ? formatServerSummary(server, installation.sources) : []),
      ...(server ? await warnAboutMissingPrograms(server.version, { newer: !isContinuous }) : []),
      isServerMissing
        ? `Found no PostgreSQL server on this machine. To have the sources filled in, remove the new files and run ${INIT_EXAMPLE}`
        : undefined,
      `Wrote ${installation.config}`,
      isFrequent
        ? 'Each database is backed up every 15 minutes. Its first backup is verified by a restore, and then one backup a day'
        : 'Each database is backed up and verified once a day. For a backup every 15 minutes, see docs/sources.md#frequent-backups',
      isContinuous
        ? `The source ${CLUSTER_SOURCE} streams the WAL, with a replication slot, and takes a base backup each day: see docs/streaming.md`
        : undefined,
      server && !options.oneByOne
        ? 'A database that is created later gets the same backups, without a change of the configuration'
        : undefined,
      `The repository is ${installation.repository}, with the ID ${installation.repositoryId}`,
      `Wrote the keys${installation.passwordFile || installation.restorePasswordFile ? ' and passwords' : ''} to ${dirname(installation.identityFile)}, where only you can read them`,
      ...installation.keepSafe,
      ...installation.next,
    ],
  )
}

/**
 * Asks whether to back up every 15 minutes. Returns false if no terminal is attached.
 *
 * @throws EarlyExit if the user presses Ctrl-C or Ctrl-D.
 */
async function askForFrequentBackups({ output }: CommandContext): Promise<boolean> {
  if (!output.live || !process.stdin.isTTY) return false
  output.note(
    'Frequent backups store only what has changed, and one of them is verified each day. They add load on the server.',
  )
  const answer = await prompt('Back up every 15 minutes instead of once a day? [y/N] ')
  if (answer === undefined)
    throw new EarlyExit(EXIT.unconfirmed, { outcome: 'declined' }, ['Cancelled. Nothing was written.'])
  return /^y(es)?$/i.test(answer.trim())
}

/**
 * Resolves an option that consists of one secret reference, which keeps a password out of the process list and the
 * shell history.
 */
const readConnectionOption = async (text: string): Promise<string> =>
  /^\$\{[^}]*\}$/.test(text) ? resolveArgumentSecret(text) : text

function describeRestoreLogin({ params, restoreLogin, superuser, canCreateDatabases }: DiscoveredServer): string {
  if (restoreLogin) return `Backups log in as ${params['user']}, and restores as ${restoreLogin['user']}`
  if (superuser)
    return `Backups and restores log in as ${params['user']}, a superuser. Backups need less: see docs/sources.md`
  if (canCreateDatabases)
    return `Backups and restores log in as ${params['user']}, which can restore a database if it has the rights of its owners`
  return `${params['user']} can back up, but not restore in place or copy tables back. For that, fill in restore.connection in the configuration`
}

function formatServerSummary(server: DiscoveredServer, sources: { source: string; database: string }[]): string[] {
  const { address, version, provider, databases, warnings } = server
  const rows = databases.map(({ name, bytes: size, leftOut }) => [
    `  ${printable(name)}`,
    size === undefined ? '' : formatBytes(size),
    leftOut === undefined
      ? `source ${sources.find(({ database }) => database === name)?.source}`
      : `left out: ${leftOut}`,
  ])
  return [
    `PostgreSQL ${version} at ${address}${provider ? `, managed by ${provider}: see docs/managed.md` : ''}`,
    ...formatColumns(rows),
    describeRestoreLogin(server),
    ...formatWarnings(warnings),
  ]
}

/**
 * Returns a warning if the PostgreSQL programs for this version are missing. Backups need `pg_dump`, and verification
 * needs the server programs.
 */
async function warnAboutMissingPrograms(version: string, { newer }: { newer: boolean }): Promise<string[]> {
  try {
    await findBinDir({ version, newer, server: true })
    return []
  } catch (error) {
    return [`warning: ${messageOf(error)}`, `  ${(error as { next?: string }).next}`]
  }
}

function parseRepositoryId(text: string): string {
  if (repositoryId.safeParse(text).success) return text
  throw new InvalidArgumentError('a UUID, as uuidgen prints it')
}

async function runRepositoryInit(
  context: CommandContext,
  { name, ...options }: { name: string; id?: string },
): Promise<number> {
  const config = getConfigEntry('repository', (await loadConfig(context.options.config)).repositories, name)
  const refuse = (reason: string, next: string) =>
    errors.repositoryMismatch(`Cannot initialize the repository ${name}: ${reason}`, { object: name, next })
  const existing = await findRepositoryId(config)
  if (existing !== undefined && existing !== (options.id ?? config.id))
    throw refuse(`it already exists, with the ID ${existing}`, `to use it: holdfast repository attach ${name}`)
  // A configured ID without a stored one usually means that the disk is not mounted.
  if (existing === undefined && config.id !== undefined && options.id !== config.id)
    throw refuse(
      `the configuration expects an existing repository with the ID ${config.id}, which is not at this location`,
      `mount its disk, or correct repositories.${name}. If the ID is lost for good, store it again: holdfast repository init ${name} --id ${config.id}`,
    )
  // With a new ID, the records that the repository has lost would no longer be expected.
  if (existing === undefined && options.id === undefined && (await hasRepositoryObjects(config)))
    throw refuse(
      'its location has the objects of a repository that has lost its ID',
      `find that ID in an earlier holdfast.yaml or in the recovery kit, and run: holdfast repository init ${name} --id <id>. Any other UUID works too, but then no lost record is reported`,
    )
  const id = existing ?? (await initRepository(config, options.id))
  const summary = existing ? `The repository ${name} is already initialized` : `Created the repository ${name}`
  return saveAndReport(context, { name, id, configuredId: config.id, summary })
}

async function runRepositoryAttach(
  context: CommandContext,
  { name, force }: { name: string; force?: true },
): Promise<number> {
  const config = getConfigEntry('repository', (await loadConfig(context.options.config)).repositories, name)
  const { id, movedTo } = (await findRepositoryMarker(config)) ?? {}
  if (id === undefined)
    throw errors.repositoryMismatch(`Cannot attach the repository ${name}: its location has no repository ID`, {
      object: name,
      next: `mount its disk, or correct repositories.${name}. To create a new repository: holdfast repository init ${name}`,
    })
  if (movedTo && !force) throw repositoryMovedError(name, formatRepositoryLocation(config), movedTo)
  if (movedTo) await replaceRepositoryMarker(config, { id })
  return saveAndReport(context, { name, id, configuredId: config.id, summary: `Found the repository ${name}` })
}

interface IdChange {
  name: string
  id: string
  configuredId: string | undefined
  summary: string
}

/**
 * Saves the repository ID in the configuration file and prints the result. Returns exit code 3 (degraded) if the
 * operator has to edit the file by hand.
 */
async function saveAndReport(
  { options, output }: CommandContext,
  { name, id, configuredId, summary }: IdChange,
): Promise<number> {
  const file = options.config
  const report = (isConfigured: boolean, ...lines: string[]) => {
    output.result({ repository: name, id, isConfigured }, [`${summary}, with the ID ${id}`, ...lines])
    return isConfigured ? EXIT.ok : EXIT.degraded
  }
  if (id === configuredId) return report(true)
  const next = 'Next: copy the configuration to every host that runs a worker or archives WAL, and restart the workers'
  try {
    await saveRepositoryId(file, name, id)
  } catch (error) {
    const warning = `warning: cannot change ${file}: ${messageOf(error)}`
    return report(
      false,
      warning,
      `Writes are refused until you set this key of repositories.${name}:`,
      `  id: ${id}`,
      next,
    )
  }
  return report(
    true,
    `Wrote repositories.${name}.id to ${file}${configuredId ? `, replacing ${configuredId}` : ''}`,
    next,
  )
}
