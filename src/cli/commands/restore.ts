/** Implements the commands that recover data: `restore`, `instance` and `projection rebuild`. */
import { resolve } from 'node:path'
import { Option } from 'commander'
import { getSourceConfig } from '../../config/lookup.ts'
import { isDump } from '../../config/schema.ts'
import { resolveServerConnection, resolveServerDestination } from '../../config/server-destination.ts'
import { errors, EXIT } from '../../core/errors.ts'
import { resolveRelativeTime } from '../../core/format.ts'
import type { Progress } from '../../core/progress.ts'
import { SQL_FORMATS, type SqlFormat } from '../../core/records.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { toOtherDatabase } from '../../drivers/postgres-logical/restore-target.ts'
import { isAccessiblePath } from '../../filesystem/missing-files.ts'
import { parseConnection } from '../../postgres/conninfo.ts'
import { formatAddress } from '../../postgres/login-rights.ts'
import { resolveArgumentSecret } from '../../schema/secrets.ts'
import { recordRepair, toRepair } from '../../storage/record-repair.ts'
import { includeIfRetired } from '../../storage/retired-sources.ts'
import { validateWorkflowInput } from '../../temporal/runs/control.ts'
import { formatProgress } from '../../temporal/runs/describe.ts'
import { formatCopyBackResult, formatDiscardHint, formatWarnings, formatWorkflowResult } from '../../temporal/runs/format.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import {
  AS_OF_OPTION,
  byOption,
  collectRepeated,
  type CommandContext,
  DETACH_OPTION,
  REASON_OPTION,
  SCENARIO_OPTION,
  withInterruptSignal,
  withServices,
} from '../context.ts'
import { runWorkflow } from '../follow.ts'
import { createServerSteps, createUnpackSteps, type ServerRequest } from '../offline/destinations.ts'
import { parseNameValuePairs, readOfflineDefaults, restoreOffline } from '../offline/restore.ts'
import { addInstanceCommands, CREDENTIALS_OPTION } from './instances.ts'
import { selectServer } from '../../postgres/client.ts'

interface RestoreCommandOptions {
  source?: string
  recoveryPoint?: string
  requestedBy: string
  reason?: string
  scenario?: string
  repository?: string
  asOf?: string
  into?: string
  table?: string[]
  relatedTables: boolean
  part?: string[]
  mode?: string
  skipDamaged?: true
  time?: string
  lsn?: string
  xid?: string
  restorePoint?: string
  sequence?: number
  endOfLog?: true
  timeline?: number
  server?: string
  role?: string[]
  createRoles?: true
  skipUnrestorable?: true
  acceptDifference?: string[]
  sqlFile?: string
  inPlace?: true
  confirm?: string
  credentials?: string
  safetyBackup: boolean
  offline?: true
  format?: SqlFormat
  identity?: string
  publicKey?: string[]
  engineSetting?: string[]
}

const RESTORE_EXAMPLES = `
Examples:
  holdfast restore orders                               # to a new instance
  holdfast restore orders --table public.invoices       # from before it shrank
  holdfast restore orders --in-place                    # over the live data
  holdfast restore orders --server staging --into copy  # to a server
  holdfast restore orders --offline --into /srv/orders  # to a folder`

/** Registers `restore`, `instance` and `projection`. */
export function addRestoreCommands(program: CliCommand): void {
  const restore = program
    .command('restore [source] [recovery-point]')
    // `source` is required. The parser treats it as optional so that `--offline` can print a complete example if it is missing.
    .usage('[options] <source> [recovery-point]')
    .description('restore a recovery point (by default the newest), a point in time, or a table')
    .optionsGroup('Where to restore to (by default, a new instance):')
    .option('--into <target>', 'folder, name, database or new table to restore into')
    .option('--server <name>', 'an entry of servers; with --offline, also a connection string')
    .option('--in-place', 'replace the live data, after a preview, a confirmation and a safety backup')
    .optionsGroup('What to restore (by default, everything):')
    .option('--table <name>', 'restore this table, and show what a copy-back would change; repeatable', collectRepeated)
    .option('--no-related-tables', 'do not also restore the tables that refer to --table by foreign keys')
    .option('--part <name>', 'restore only this part, such as a file, a collection or a schema; repeatable', collectRepeated)
    .option('--skip-damaged', 'restore the intact files or objects of a damaged backup; list the rest')
    .option('--skip-unrestorable', 'go on without the objects that a PostgreSQL server rejects; list them')
    .option('--accept-difference <table>', 'keep this table even if its loaded rows differ; repeatable', collectRepeated)
    .optionsGroup('Point-in-time recovery (choose one target):')
    .option('--time <time>', 'like 2026-01-15T12:00:00Z or "20m ago"; without WAL, the last backup by then', (text) =>
      resolveRelativeTime(text),
    )
    .option('--lsn <lsn>', 'recover to this WAL position, such as 16/B374D848')
    .option('--xid <xid>', 'recover to this transaction')
    .option('--restore-point <name>', 'recover to this named restore point')
    .option('--sequence <number>', 'recover an event store up to this event', Number)
    .option('--end-of-log', 'recover to the end of the archived WAL')
    .option('--timeline <number>', 'timeline to follow, if the target is on several', Number)
    .optionsGroup('Replacing existing data:')
    .option('--confirm <fingerprint>', 'do not ask: replace the data if it has this fingerprint')
    .option('--no-safety-backup', 'do not back up the live data first')
    .addOption(new Option('--mode <mode>', 'refuse existing data (empty), replace it, or add to it (upsert)').choices(MODES))
    .option(...CREDENTIALS_OPTION)
    .optionsGroup('Adapting a PostgreSQL database to its server:')
    .option('--role <old=new>', "give a role's objects to another role; repeatable", collectRepeated)
    .option('--create-roles', 'create the roles of the source that the server lacks')
    .option('--sql-file <file>', 'with a connection string: run this file in the copy before it gets its name')
    .optionsGroup('Where to read from:')
    .option('--repository <name>', 'read from this repository; with --offline, also a URL such as s3://bucket/prefix')
    .option(...AS_OF_OPTION)
    .optionsGroup('Restoring without Temporal:')
    .option('--offline', 'restore with only a repository and keys')
    .option('--identity <file>', 'age identity to decrypt with')
    .option('--public-key <id=base64>', 'trust records that this key signed; repeatable', collectRepeated)
    .addOption(
      new Option('--format <format>', 'write a PostgreSQL dump as SQL: all of it (plain), its schema or its data').choices(SQL_FORMATS),
    )
    .option('--engine-setting <name=value>', 'pgBackRest option, such as repo1-path=/mnt; repeatable', collectRepeated)
    .optionsGroup('For the audit log and the report:')
    .option(...REASON_OPTION)
    .addOption(byOption())
    .option(...SCENARIO_OPTION)
    .addHelpText('after', RESTORE_EXAMPLES)
  restore.handle<RestoreCommandOptions>(async (context, options) => {
    const usedOptions = restore.options.filter((option) => restore.getOptionValueSource(option.attributeName()) === 'cli')
    validateRestoreFlags(new Set(usedOptions.map(({ long }) => long)), options)
    if (options.offline) return runOfflineRestore(context, options)
    await runRestore(context, options)
    return EXIT.ok
  })
  addInstanceCommands(program)
  addProjectionCommands(program)
}

const MODES = ['empty', 'replace', 'upsert']
const TARGET_FLAGS = ['--time', '--lsn', '--xid', '--restore-point', '--sequence', '--end-of-log']
/** The flags of a recovery that cannot start from a named recovery point or run in place. */
const NEW_INSTANCE_FLAGS = ['--lsn', '--xid', '--restore-point', '--timeline']
const DRIVER_FLAGS = ['--part', '--mode', '--skip-damaged']

/** Maps each `restore` flag that is valid only together with another flag to the flags of which it needs one. */
const REQUIRED_FLAGS = {
  '--no-related-tables': ['--table'],
  '--confirm': ['--in-place', '--server'],
  '--no-safety-backup': ['--in-place', '--server'],
  '--server': ['--into'],
  '--role': ['--server', '--in-place'],
  '--create-roles': ['--server'],
  '--skip-unrestorable': ['--server', '--in-place'],
  '--accept-difference': ['--server', '--in-place'],
  '--sql-file': ['--server'],
  '--format': ['--offline'],
  '--identity': ['--offline'],
  '--public-key': ['--offline'],
  '--engine-setting': ['--offline'],
}

/** Rejects flags that would have no effect, because ignoring them would mislead the user. */
function validateRestoreFlags(used: ReadonlySet<string | undefined>, options: RestoreCommandOptions): void {
  const { recoveryPoint, repository, table, server } = options
  const refuse = (flag: string, problem: string, next: string) => errors.inputInvalid(`${flag} ${problem}`, { object: flag, next })
  const refuseCombination = (mode: string, flags: string[], hint = '') => {
    const flag = flags.find((candidate) => used.has(candidate))
    if (flag) throw refuse(flag, `cannot be combined with ${mode}`, `leave ${flag} out${hint}`)
  }
  const target = TARGET_FLAGS.find((flag) => used.has(flag))

  if (options.time !== undefined && !/^\d{4}-/.test(options.time))
    throw refuse('--time', `cannot be "${options.time}"`, "write a time with its offset, like 2026-01-15T12:00:00+01:00, or like '20m ago'")
  if (used.has('--offline') && used.has('--in-place')) refuseCombination('--offline --in-place', ['--into', '--format', '--end-of-log'])
  if (used.has('--server')) {
    const walFlags = TARGET_FLAGS.filter((flag) => flag !== '--sequence' && flag !== '--time')
    refuseCombination('--server', ['--in-place', '--table', '--credentials', '--format', ...DRIVER_FLAGS, ...walFlags])
    if (used.has('--sql-file') && !isConnectionString(server ?? ''))
      throw refuse(
        '--sql-file',
        'needs --offline and a connection string in --server',
        'name the file in servers.NAME.sqlFiles of holdfast.yaml',
      )
    // A connection string can have a password, which must not enter the history of a workflow.
    if (!used.has('--offline') && isConnectionString(server ?? ''))
      throw refuse('--server', 'takes the name of a server, unless you add --offline', 'add the connection to servers in holdfast.yaml')
  }
  const copyBackHint = ': the restore prints the command that copies the table into the live database'
  if (table) refuseCombination('--table', [...DRIVER_FLAGS, '--in-place'], copyBackHint)
  if (used.has('--offline'))
    refuseCombination('--offline, which restores the whole recovery point', [...DRIVER_FLAGS, '--table', '--scenario', '--sequence'])
  else if (repository?.includes(':'))
    throw refuse(
      '--repository',
      'needs --offline',
      'add --offline, or choose a repository of holdfast.yaml that has replicas of the source',
    )

  if (target && (recoveryPoint !== undefined || used.has('--in-place') || server)) {
    const start = used.has('--in-place') ? '--in-place' : 'a recovery point'
    refuseCombination(start, NEW_INSTANCE_FLAGS, '. Such a restore can stop at --time, --sequence or --end-of-log')
    const flag = ['--table', '--offline'].find((candidate) => used.has(candidate))
    if (flag && recoveryPoint !== undefined)
      throw refuse(target, `cannot be combined with both a recovery point and ${flag}`, `leave ${recoveryPoint} out`)
  } else if (target) {
    // Without WAL, a time only selects a backup, and the driver decides which options fit.
    if (target !== '--time') refuseCombination(target, table || used.has('--offline') ? DRIVER_FLAGS : [...DRIVER_FLAGS, '--into'])
  } else if (used.has('--timeline')) throw refuse('--timeline', 'needs --time', 'add --time or another target, or leave --timeline out')

  for (const [flag, required] of Object.entries(REQUIRED_FLAGS))
    if (used.has(flag) && !required.some((other) => used.has(other)))
      throw refuse(flag, `needs ${required.join(' or ')}`, `add ${required[0]}, or leave ${flag} out`)
  if (used.has('--credentials') && !used.has('--in-place') && !(table && used.has('--into')))
    throw refuse(
      '--credentials',
      'needs --in-place, or --table with --into',
      'leave it out: this restore does not write to the live system',
    )
  if (used.has('--into') && table && table.length > 1) throw refuse('--into', 'takes the rows of one table only', 'name one --table')
}

/** Returns the target of a point-in-time recovery, or undefined if no option sets one. */
function getRecoveryTarget({ time, lsn, xid, restorePoint: name, sequence, endOfLog, timeline }: RestoreCommandOptions) {
  const target = { time, lsn, xid, name, sequence, endOfLog, timeline }
  const given = Object.entries(target).filter(([, value]) => value !== undefined)
  return given.length > 0 ? (Object.fromEntries(given) as Partial<typeof target>) : undefined
}

const getServerOptions = ({ server, role, createRoles, skipUnrestorable, acceptDifference }: RestoreCommandOptions) => ({
  server,
  roles: role && parseNameValuePairs(role, '--role', 'app=staging_app'),
  createRoles,
  skipUnrestorable,
  acceptDifferences: acceptDifference,
})

/** Returns the workflow that performs the restore, and its input. */
function selectRestoreWorkflow(options: RestoreCommandOptions) {
  const { source, repository, asOf, scenario, table: tables } = options
  const recoveryTarget = getRecoveryTarget(options)
  const hasDriverOption = !tables && [options.into, options.part, options.mode, options.skipDamaged].some((value) => value !== undefined)
  if (recoveryTarget && options.recoveryPoint === undefined && !options.inPlace && !options.server && !hasDriverOption)
    return ['pointInTimeRecovery', { source, repository, asOf, scenario, tables, target: recoveryTarget }] as const

  const { recoveryPoint = 'latest', requestedBy, reason, confirm, safetyBackup, part: parts, mode, skipDamaged } = options
  const target = options.inPlace ? 'in-place' : 'new-instance'
  const relatedTables = options.relatedTables && options.into === undefined
  const scope = tables
    ? { tables, relatedTables }
    : { parts, into: options.into, mode, ...recoveryTarget, skipDamaged, credentials: options.credentials, ...getServerOptions(options) }
  return [
    'restore',
    { source, repository, asOf, scenario, recoveryPoint, requestedBy, reason, target, confirm, safetyBackup, ...scope },
  ] as const
}

/**
 * Runs the restore workflow and prints its result. With `--table` and `--into`, also copies the restored rows into a new table in the live
 * database, and then discards the restored instance.
 */
async function runRestore(context: CommandContext, options: RestoreCommandOptions): Promise<void> {
  const { source, table: tables, into, requestedBy, credentials } = options
  if (source === undefined)
    throw errors.inputInvalid("missing required argument 'source'", { object: 'source', next: 'holdfast restore --help' })
  const [type, input] = selectRestoreWorkflow(options)
  const copyBack = { source, tables, into, requestedBy, credentials }
  // Refuse an invalid copy-back before the restore creates an instance.
  if (tables && into !== undefined) validateWorkflowInput('copyBack', { ...copyBack, instance: 'pending' })
  const restored = await runWorkflow(context, type, input)
  if (!tables || into === undefined || !restored.tables?.length)
    return context.output.result(restored, formatWorkflowResult(type, restored))

  const instance = { source, instance: restored.instance, host: restored.host }
  const copied = await runWorkflow(context, 'copyBack', { ...copyBack, ...instance }).catch((error: unknown) => {
    context.output.note(`to try again: ${restored.tables?.[0]?.copyBack} --into ${quoteShellArg(into)}\n${formatDiscardHint(instance)}`)
    throw error
  })
  await runWorkflow(context, 'discardInstance', instance)
  const result = { ...copied, warnings: [...(restored.warnings ?? []), ...copied.warnings] }
  context.output.result(result, formatCopyBackResult(result))
}

async function runOfflineRestore(context: CommandContext, options: RestoreCommandOptions): Promise<number> {
  const { output } = context
  const { source, recoveryPoint: point = 'latest', asOf } = options

  // The configuration is read only for what the options leave open, because it may be lost or broken.
  const isUrl = /[:/]/.test(options.repository ?? '')
  const isName = options.repository !== undefined && !isUrl
  const isComplete = isUrl && options.identity && options.publicKey
  const usesConfig = source && (isName || (!isComplete && (await isAccessiblePath(context.options.config))))
  const config = usesConfig
    ? await withServices(context, (services, loaded) => (isUrl ? Promise.resolve(loaded) : includeIfRetired(services, loaded, source)))
    : undefined
  const live = source && options.inPlace ? await resolveOfflineInPlace(context, { ...options, source }) : undefined
  const into = live?.server.database ?? options.into
  const configured = source && config ? await readOfflineDefaults(config, source, isUrl ? null : options.repository) : undefined
  const repository = options.repository ?? configured?.repository
  const { identity: identityFile = configured?.identityFile, publicKey: publicKeys = configured?.publicKeys } = options
  if (!source || !repository || !identityFile || !publicKeys || !into) {
    if (source && repository && identityFile && publicKeys)
      throw errors.inputInvalid('--offline needs --into', {
        object: '--offline',
        next: 'add --into with a new folder, or with the database for --server',
      })
    const next = `holdfast restore --offline --repository ${configured ? repository : 'folder:/backups'} --identity identity.txt --public-key <id=base64> --into /srv/restored ${source ?? 'orders'}`
    throw errors.inputInvalid('--offline needs a source, --repository, --identity, --public-key and --into', { object: '--offline', next })
  }

  const target = getRecoveryTarget(options)
  if (target) validateWorkflowInput('pointInTimeRecovery', { source, target })
  const settings = {
    ...configured?.engineSettings,
    ...parseNameValuePairs(options.engineSetting ?? [], '--engine-setting', 'repo1-path=/mnt/backups'),
  }
  const { server, format } = options
  const database = server === undefined ? live : await resolveOfflineServer(context, { ...options, source, into, server })
  const steps = database ? createServerSteps(database) : createUnpackSteps({ into: resolve(into), format, target, settings, asOf })
  const request = {
    source,
    point,
    target,
    repository,
    location: configured?.location,
    identityFile,
    publicKeys,
    asOf,
  }
  const onProgress = (progress: Progress) => output.progress(output.live ? formatProgress(progress) : progress.phase)
  const { createdAt, ...result } = await withInterruptSignal((signal) => restoreOffline({ ...request, signal, onProgress }, steps))
  if (steps.destination.kind === 'in-place') {
    const repair = toRepair({ id: result.id, createdAt }, {})
    result.warnings.push(...(await withServices(context, ({ catalog }, config) => recordRepair({ config, catalog }, source, repair))))
    result.next.push(`holdfast backup ${source}`)
  }

  output.result(result, [
    `restored ${result.id}`,
    ...[...result.files, ...result.notes].map((line) => `  ${line}`),
    ...formatWarnings(result.warnings),
    result.next.length > 0 ? 'next:' : undefined,
    ...result.next.map((line) => `  ${line}`),
  ])
  return result.warnings.length > 0 ? EXIT.degraded : EXIT.ok
}

/** Resolves `--offline --in-place` to the source's own database, which is reached with the login for restores. */
function resolveOfflineInPlace(context: CommandContext, options: RestoreCommandOptions & { source: string }): Promise<ServerRequest> {
  const { source, credentials, confirm } = options
  return withServices(context, async ({ liveConnection }, config) => {
    if (!isDump(getSourceConfig(config, source)))
      throw errors.inputInvalid(`--in-place and --offline cannot be combined: ${source} is not backed up as a PostgreSQL dump`, {
        object: '--in-place',
        next: 'use --offline to restore into a folder, or --in-place to replace live data',
      })
    const live = await liveConnection(source, { credentials })
    const { user = '', dbname: database = user } = parseConnection(live)
    const onLimit = (limit: string) => context.output.note(`note: ${limit}`)
    onLimit('an offline restore takes no safety backup, and stops no application')
    const server = { name: formatAddress(live), database, isSource: true }
    return { ...getServerOptions(options), source, confirm, onLimit, server, connection: toOtherDatabase(live, database) }
  })
}

/** A name cannot contain the characters of a connection string, a URL or a secret reference. */
const isConnectionString = (server: string): boolean => /[=:]/.test(server)

/** Resolves `--server` of an offline restore. A configured name means the same as in a workflow. A connection string always gets a copy. */
async function resolveOfflineServer(
  context: CommandContext,
  options: RestoreCommandOptions & { source: string; server: string; into: string },
): Promise<ServerRequest> {
  const { source, server, into, sqlFile, confirm } = options
  const request = { ...getServerOptions(options), source, confirm, onLimit: (limit: string) => context.output.note(`note: ${limit}`) }
  if (isConnectionString(server)) {
    const connection = await selectServer(await resolveArgumentSecret(server), { role: 'primary' })
    const script = sqlFile && resolve(sqlFile)
    return { ...request, connection, server: { name: formatAddress(connection), database: into, isSource: false, script } }
  }
  return withServices(context, async ({ liveConnection }, config) => {
    const { destination, roles } = await resolveServerDestination({ config, liveConnection }, options)
    if (destination.isSource)
      request.onLimit(`${into} on ${server} is the live database of ${source}, so this is a restore in place, without a safety backup`)
    return {
      ...request,
      connection: await resolveServerConnection(config, server),
      server: destination,
      roles: { ...roles, ...request.roles },
    }
  })
}

function addProjectionCommands(program: CliCommand): void {
  program
    .command('projection')
    .description('rebuild a projection from its events')
    .command('rebuild <projection>')
    .description('rebuild a projection through the admin API of its application')
    .option('--parameter <key=value>', 'override a value of the configured body, such as from_sequence=0; repeatable', collectRepeated)
    .addOption(byOption())
    .option(...DETACH_OPTION)
    .startsWorkflow(
      'rebuildProjection',
      ({ response, warnings }, { projection }) => [
        `${warnings ? 'not confirmed:' : 'rebuilt'} ${projection}: ${JSON.stringify(response)}`,
        ...formatWarnings(warnings),
      ],
      ({ parameter = [], ...input }) => ({ ...input, parameters: Object.fromEntries(parameter.map(parseParameter)) }),
    )
}

/** Parses `name=value`. The value is read as JSON if possible, and as a string otherwise. */
function parseParameter(text: string): [string, unknown] {
  const at = text.indexOf('=')
  if (at < 1)
    throw errors.inputInvalid(`"${text}" is not a parameter`, {
      object: '--parameter',
      next: 'write name=value, like --parameter from_sequence=0',
    })
  const value = text.slice(at + 1)
  try {
    return [text.slice(0, at), JSON.parse(value)]
  } catch {
    return [text.slice(0, at), value]
  }
}
