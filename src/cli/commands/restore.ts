/** Implements the commands that recover data: `restore`, `instance` and `projection rebuild`. */
import { Option } from 'commander'
import { describeRebuild } from '../../contract/projection.ts'
import {
  MAX_JOBS,
  RESTORE_MODES,
  type RestoreField,
  type RestoreInput,
  findRestoreConflict,
  listUsedFields,
  selectsBaseBackup,
  toCommandOption,
} from '../../contract/restore-request.ts'
import { toKebabCase } from '../../contract/urls.ts'
import { errors, EXIT } from '../../core/errors.ts'
import { quoteShellArg, parseNameValuePairs } from '../../core/shell.ts'
import { SQL_FORMATS, type SqlFormat } from '../../core/points/sql-formats.ts'
import { isAccessiblePath } from '../../util/filesystem/missing-files.ts'
import {
  type OfflineOptions,
  incompleteOfflineError,
  isConnectionString,
  restoreOffline,
} from '../../restore/offline/run-request.ts'
import { validateWorkflowInput } from '../../temporal/runs/control.ts'
import { formatProgress } from '../../temporal/runs/describe.ts'
import {
  formatCopyBackResult,
  formatDiscardHint,
  formatWarnings,
  formatWorkflowResult,
} from '../../results/format-result.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import {
  AS_OF_OPTION,
  byOption,
  collectRepeated,
  type CommandContext,
  CONFIRM_OPTION,
  DETACH_OPTION,
  REASON_OPTION,
  SCENARIO_OPTION,
  withInterruptSignal,
  withServices,
  parseTimeArgument,
} from '../context.ts'
import { runWorkflow } from '../follow.ts'
import { addInstanceCommands, CREDENTIALS_OPTION } from './instances.ts'
import { readSamples } from '../../restore/tables/sample-file.ts'

/** The options that describe the machine of an offline restore, and are not part of the request. */
interface OfflineFlags {
  format?: SqlFormat
  identity?: string
  publicKey?: string[]
  engineSetting?: string[]
}

type RestoreCommandOptions = Omit<RestoreInput, 'target'> &
  OfflineFlags &
  Partial<Record<'table' | 'part' | 'pattern' | 'role' | 'acceptDifference' | 'target', string[]>> & {
    time?: string
    offline?: true
  }

const RESTORE_EXAMPLES = `
Examples:
  holdfast restore orders                               # to a new instance
  holdfast restore orders --table public.invoices       # from before it shrank
  holdfast restore orders --table items --where 'shop = 7'
  holdfast restore orders --table items --revert price  # undo an UPDATE
  holdfast restore orders --undo 7431..7460             # undo a script
  holdfast restore orders --target lsn=16/B374D848      # up to a WAL position
  holdfast restore orders --in-place                    # over the live data
  holdfast restore orders --server staging --into copy  # to a server
  holdfast restore orders --offline --into /srv/orders  # to a folder`

/** Registers `restore`, `instance` and `projection`. */
export function addRestoreCommands(program: CliCommand): void {
  program
    .command('restore [source] [recovery-point]')
    // `source` is required. The parser treats it as optional so that `--offline` can print a complete example if it is
    // missing.
    .usage('[options] <source> [recovery-point]')
    .description('restore a recovery point (by default the newest), a point in time, or a table')
    .optionsGroup('Where to restore to (by default, a new instance):')
    .option('--into <destination>', 'folder, name, database or new table to restore into')
    .option('--server <name>', 'an entry of servers; with --offline, also a connection string')
    .option('--in-place', 'replace the live data, after a preview, a confirmation and a safety backup')
    .optionsGroup('What to restore (by default, everything):')
    .option('--table <name>', 'restore this table, and show what a copy-back would change; repeatable', collectRepeated)
    .option('--where <condition>', "only the rows of --table that match, like 'user_id = 7'; it is recorded")
    .option(
      '--revert <column>',
      'prepare to put the old values of this column of --table back; repeatable',
      collectRepeated,
    )
    .option(
      '--undo <xid>',
      'undo this transaction, or a range FIRST..LAST of IDs or times; repeatable',
      collectRepeated,
    )
    .option('--all-rows', 'also load the rows of a large --table that the live table still has')
    .option('--no-related-tables', 'do not also restore the tables that refer to --table by foreign keys')
    .option(
      '--part <name>',
      'restore only this part, such as a path, a collection or a schema; repeatable',
      collectRepeated,
    )
    .option('--pattern <glob>', 'restore only the files or keys that match; repeatable', collectRepeated)
    .option('--skip-unrestorable', 'go on without damaged files, or objects that PostgreSQL rejects; list them')
    .option(
      '--accept-difference <table>',
      'keep this table even if its loaded rows differ; repeatable',
      collectRepeated,
    )
    .optionsGroup('Point-in-time recovery (choose one target):')
    .option(
      '--time <time>',
      'like 2026-01-15T12:00:00Z or "20m ago"; without WAL, the last backup by then',
      parseTimeArgument,
    )
    .option(
      '--target <kind=value>',
      'lsn=, xid=, name=, sequence= or end-of-log; repeat it to add timeline=',
      collectRepeated,
    )
    .optionsGroup('Replacing existing data:')
    .option(...CONFIRM_OPTION)
    .option('--no-safety-backup', 'do not back up the live data first')
    .addOption(
      new Option('--mode <mode>', 'refuse existing data (empty), replace it, or add to it (upsert)').choices(
        RESTORE_MODES,
      ),
    )
    .option(...CREDENTIALS_OPTION)
    .optionsGroup('Adapting a PostgreSQL database to its server:')
    .option('--role <old=new>', "give a role's objects to another role; repeatable", collectRepeated)
    .option('--create-roles', 'create the roles that the database uses and the server lacks')
    .option('--jobs <number>', 'tables or indexes of a dump to load at once (default: automatic)', parseJobs)
    .optionsGroup('Where to read from:')
    .option('--repository <name>', 'read from this repository; with --offline, also a URL such as s3://bucket/prefix')
    .option(...AS_OF_OPTION)
    .optionsGroup('Restoring without Temporal:')
    .option('--offline', 'restore with only a repository and keys')
    .option('--identity <file>', 'age identity to decrypt with')
    .option('--public-key <id=base64>', 'trust records that this key signed; repeatable', collectRepeated)
    .addOption(
      new Option(
        '--format <format>',
        'write a PostgreSQL dump as SQL: all of it (plain), its schema or its data',
      ).choices(SQL_FORMATS),
    )
    .option('--engine-setting <name=value>', 'pgBackRest option, such as repo1-path=/mnt; repeatable', collectRepeated)
    .optionsGroup('For the audit log and the report:')
    .option(...REASON_OPTION)
    .addOption(byOption())
    .option(...SCENARIO_OPTION)
    .addHelpText('after', RESTORE_EXAMPLES)
    .handle<RestoreCommandOptions>((context, { offline, format, identity, publicKey, engineSetting, ...options }) => {
      const flags = { format, identity, publicKey, engineSetting }
      return (offline ? runOfflineRestore : runRestore)(context, buildRequest(options), flags)
    })
  addInstanceCommands(program)
  addProjectionCommands(program)
}

const refuse = (option: string, problem: string, next = `leave ${option} out`) =>
  errors.inputInvalid(`${option} ${problem}`, { object: option, next })

function buildRequest({
  table: tables,
  part: parts,
  pattern: patterns,
  role,
  acceptDifference,
  time,
  target = [],
  ...fields
}: RestoreCommandOptions): RestoreInput {
  const targets = [...(time === undefined ? [] : [['time', time]]), ...target.map(parseTarget)]
  return {
    ...fields,
    recoveryPoint: fields.recoveryPoint ?? 'latest',
    target: targets.length > 0 ? Object.fromEntries(targets) : undefined,
    tables,
    parts,
    patterns,
    roles: role && parseNameValuePairs(role, '--role', 'app=staging_app'),
    acceptDifferences: acceptDifference,
  }
}

function parseJobs(text: string): number {
  const jobs = Number(text)
  if (Number.isInteger(jobs) && jobs >= 1 && jobs <= MAX_JOBS) return jobs
  throw refuse('--jobs', `cannot be "${text}"`, `write a whole number from 1 to ${MAX_JOBS}, or leave --jobs out`)
}

function parseTarget(text: string): [string, unknown] {
  if (text === 'end-of-log') return ['endOfLog', true]
  const [, kind, value] = /^(lsn|xid|name|sequence|timeline)=(.+)$/.exec(text) ?? []
  if (!kind)
    throw refuse(
      '--target',
      `cannot be "${text}"`,
      'write lsn=16/B374D848, xid=7431, name=RESTORE_POINT, sequence=12, timeline=2 or end-of-log. For a time, use --time',
    )
  return [kind, kind === 'sequence' || kind === 'timeline' ? Number(value) : value]
}

/**
 * Checks a request, and returns the type of its workflow. Conflicts are reported first, with the names of the options.
 */
function validateRequest(request: RestoreInput) {
  const conflict = findRestoreConflict(request, toCommandOption)
  if (conflict) throw errors.inputInvalid(conflict.message, conflict)
  const type = selectsBaseBackup(request) ? 'pointInTimeRecovery' : 'restore'
  validateWorkflowInput(type, request)
  return type
}

/**
 * Runs the restore workflow and prints its result. With `--table` and `--into`, also copies the restored rows into a
 * new table in the live database, and then discards the restored instance.
 */
async function runRestore(context: CommandContext, request: RestoreInput, flags: OfflineFlags): Promise<void> {
  const { source, tables, into, requestedBy, reason, credentials } = request
  if (source === undefined)
    throw errors.inputInvalid("missing required argument 'source'", {
      object: 'source',
      next: 'holdfast restore --help',
    })
  for (const [flag, value] of Object.entries(flags))
    if (value) throw refuse(`--${toKebabCase(flag)}`, 'needs --offline', 'add --offline')
  if (request.repository?.includes(':'))
    throw refuse(
      '--repository',
      'needs --offline',
      'add --offline, or choose a repository of holdfast.yaml that has replicas of the source',
    )
  // A connection string can have a password, which must not enter the history of a workflow.
  if (isConnectionString(request.server))
    throw refuse(
      '--server',
      'takes the name of a server, unless you add --offline',
      'add the connection to servers in holdfast.yaml',
    )

  // An invalid copy-back is refused before the restore creates an instance.
  const copyBack = tables && into !== undefined ? { source, tables, into, requestedBy, reason, credentials } : undefined
  const input = copyBack
    ? { ...request, into: undefined, credentials: undefined, relatedTables: false, allRows: true as const }
    : request
  const type = validateRequest(input)
  if (copyBack && copyBack.tables.length > 1)
    throw refuse('--into', 'takes the rows of one table only', 'name one --table')
  if (copyBack && request.revert) throw refuse('--revert', 'cannot be combined with --into')
  if (copyBack) validateWorkflowInput('copyBack', { ...copyBack, instance: 'pending' })

  const restored = await runWorkflow(context, type, input)
  if (!copyBack || !restored.tables?.length) {
    const report = { ...restored, samples: await readSamples(restored) }
    return context.output.result(report, formatWorkflowResult(type, report))
  }

  const instance = { source, instance: restored.instance, host: restored.host }
  const copied = await runWorkflow(context, 'copyBack', { ...copyBack, ...instance }).catch((error: unknown) => {
    context.output.note(
      `to try again: ${restored.tables?.[0]?.copyBack} --into ${quoteShellArg(copyBack.into)}\n${formatDiscardHint(instance)}`,
    )
    throw error
  })
  await runWorkflow(context, 'discardInstance', instance)
  const result = { ...copied, warnings: [...(restored.warnings ?? []), ...copied.warnings] }
  context.output.result(result, formatCopyBackResult(result))
}

/** Refuses the fields of a request that an offline restore would ignore. */
function refuseOfflineConflicts(request: RestoreInput, { format }: OfflineFlags): void {
  const used = listUsedFields(request)
  const exclude = (fields: RestoreField[], other: string) => {
    for (const field of fields)
      if (used.has(field)) throw refuse(toCommandOption(field), `cannot be combined with ${other}`)
  }
  exclude(
    ['parts', 'patterns', 'mode', 'tables', 'target.sequence'],
    '--offline, which restores the whole recovery point',
  )
  exclude(['reason', 'scenario'], '--offline, which writes no audit record')
  if (request.inPlace) exclude(['into', 'target.endOfLog'], '--offline --in-place')
  else if (!request.server) exclude(['skipUnrestorable', 'jobs'], 'an offline restore into a folder')
  if (format) exclude(['inPlace', 'server'], '--format')
  if (used.has('recoveryPoint')) exclude(['target'], 'both a recovery point and --offline')
}

async function runOfflineRestore(context: CommandContext, request: RestoreInput, flags: OfflineFlags): Promise<number> {
  const { output } = context
  if (request.source === undefined) throw incompleteOfflineError()
  refuseOfflineConflicts(request, flags)
  // The folder of an offline restore takes the place of a new instance.
  validateRequest(request.server ? request : { ...request, into: undefined })

  const options: Omit<OfflineOptions, 'signal'> = {
    format: flags.format,
    identityFile: flags.identity,
    publicKeys: flags.publicKey && parsePublicKeys(flags.publicKey),
    engineSettings:
      flags.engineSetting && parseNameValuePairs(flags.engineSetting, '--engine-setting', 'repo1-path=/mnt/backups'),
    hasConfig: await isAccessiblePath(context.options.config),
    withServices: (use) => withServices(context, use),
    openServices: async (config) => context.wiring.openServices(config),
    onLimit: (limit) => output.note(`note: ${limit}`),
    onProgress: (progress) => output.progress(output.live ? formatProgress(progress) : progress.phase),
  }
  const result = await withInterruptSignal((signal) => restoreOffline(request, { ...options, signal }))
  output.result(result, [
    `restored ${result.id}`,
    ...[...result.files, ...result.notes].map((line) => `  ${line}`),
    ...formatWarnings(result.warnings),
    result.next.length > 0 ? 'next:' : undefined,
    ...result.next.map((line) => `  ${line}`),
  ])
  return result.warnings.length > 0 ? EXIT.degraded : EXIT.ok
}

/**
 * Parses the `--public-key id=base64` arguments.
 *
 * @throws INPUT_INVALID if an ID is missing. The message omits the argument, in case the user passed a private key by
 *   mistake.
 */
function parsePublicKeys(pairs: string[]): Record<string, string> {
  // In a key without an ID, the base64 padding must not be mistaken for the separator.
  if (!pairs.every((pair) => /^[^=]+=[^=]/.test(pair)))
    throw errors.inputInvalid('a --public-key has no id: write id=base64', {
      object: '--public-key',
      next: 'copy the id and the key from signing.publicKeys of the worker that signs, like --public-key key-2026=mQ9x…=',
    })
  return parseNameValuePairs(pairs, '--public-key', 'key-2026=mQ9x…=')
}

function addProjectionCommands(program: CliCommand): void {
  program
    .command('projection')
    .description('rebuild a projection from its events')
    .command('rebuild <projection>')
    .description('rebuild a projection through the admin API of its application')
    .option(
      '--parameter <key=value>',
      'override a value of the configured body, such as from_sequence=0; repeatable',
      collectRepeated,
    )
    .option(...REASON_OPTION)
    .addOption(byOption())
    .option(...DETACH_OPTION)
    .startsWorkflow(
      'rebuildProjection',
      (result) => [describeRebuild(result), ...formatWarnings(result.warnings)],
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
