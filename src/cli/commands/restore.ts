/** Implements the commands that recover data: `restore`, `pitr`, `copy-back`, `discard` and `rebuild`. */
import { type Command, Option } from 'commander'
import { errors, EXIT } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { formatProgress } from '../../temporal/runs/describe.ts'
import {
  formatCopyBackResult,
  formatDiscardHint,
  formatHostSuffix,
  formatRecoveryReport,
  formatRestoreReport,
  formatWorkflowResult,
} from '../../temporal/runs/format.ts'
import { byOption, collectRepeated, type CommandContext, DETACH_OPTION } from '../context.ts'
import { runWorkflow } from '../follow.ts'
import { restoreOffline } from '../offline/restore.ts'
import type { ActionWrapper } from '../build-program.ts'

interface RestoreCommandOptions {
  inPlace: boolean
  confirm?: string
  safetyBackup: boolean
  by: string
  offline: boolean
  repository?: string
  identity?: string
  publicKey?: string[]
  engineSetting?: string[]
  into?: string
  part?: string[]
  table?: string[]
  time?: string
  timeline?: number
  mode?: string
  to?: string
  toSequence?: number
}
interface PitrOptions {
  time?: string
  lsn?: string
  xid?: string
  name?: string
  sequence?: number
  latest?: true
  timeline?: number
  repository?: string
  table?: string[]
}

/** Registers `restore`, `pitr`, `copy-back` and `discard`. */
export function addRestoreCommands(program: Command, action: ActionWrapper): void {
  program
    .command('restore [source] [point]')
    // `source` is required. The parser treats it as optional so that `--offline` can print a complete example if it is missing.
    .usage('[options] <source> [point]')
    .description('restore a recovery point (the newest) to a new instance, or in place')
    .option('--in-place', 'replace the live database; the old one is backed up first', false)
    .option('--confirm <fingerprint>', 'with --in-place: confirm which live database is replaced')
    .option('--no-safety-backup', 'with --in-place: do not back up the live database first')
    .addOption(byOption())
    .option('--offline', 'restore with only a repository and a key: no Temporal, no configuration', false)
    .option('--repository <url>', 'read this repository; with --offline its address, like s3://bucket/prefix')
    .option('--identity <file>', 'with --offline: decrypt with this age identity')
    .option('--public-key <id=base64>', 'with --offline: trust records that this key signed; repeatable', collectRepeated)
    .option(
      '--engine-setting <name=value>',
      'with --offline: set an option of pgBackRest, like repo1-path=/mnt; repeatable',
      collectRepeated,
    )
    .option('--into <place>', 'restore to this folder, name or new table; with --offline a new folder')
    .option('--table <name>', 'restore this table, and show what copy-back would change; repeatable', collectRepeated)
    .option('--time <time>', 'with --table: as it was at this time, from a physical backup')
    .option('--timeline <number>', 'with --time: choose the timeline, if that time is on several', Number)
    .option('--part <name>', 'restore only this part, like a file, a collection or a schema; repeatable', collectRepeated)
    .addOption(
      new Option('--mode <mode>', 'existing data: refuse it (empty), replace it, or add to it (upsert)').choices([
        'empty',
        'replace',
        'upsert',
      ]),
    )
    .option('--to <time>', 'also replay the log up to this time, or to latest; not every driver can')
    .option('--to-sequence <number>', 'leave out the events after this one; not every driver can', Number)
    .action(
      action((context, source: string | undefined, point: string | undefined, o: RestoreCommandOptions) => {
        validateRestoreFlags(o)
        return o.offline ? runOfflineRestore(context, source, point, o) : runRestore(context, source, point, o)
      }),
    )

  program
    .command('pitr <source>')
    .description('recover to a point in time, in a new instance; choose exactly one target')
    .option('--time <time>', 'recover to this time, like 2026-01-15T12:00:00Z')
    .option('--lsn <lsn>', 'recover to this WAL position, like 16/B374D848')
    .option('--xid <xid>', 'recover to this transaction')
    .option('--name <name>', 'recover to this named restore point')
    .option('--sequence <number>', 'recover an event store up to this event', Number)
    .option('--latest', 'recover to the end of the archive')
    .option('--timeline <number>', 'choose the timeline, if the target is on several', Number)
    .option('--repository <name>', 'start from the replica in this repository')
    .option('--table <name>', 'show what copy-back would change in this table; repeatable', collectRepeated)
    .action(
      action(async (context, source: string, o: PitrOptions) => {
        const { table, repository, ...target } = o
        const { result } = await runWorkflow(context, 'pointInTimeRecovery', { source, target, tables: table, repository })
        context.output.result(result, result ? formatRecoveryReport(result) : [])
      }),
    )

  addCopyBackCommand(program, action)

  program
    .command('discard <source> <instance>')
    .description('stop and remove an instance that a restore created')
    .option('--host <name>', 'look only on this host')
    .action(
      action(async (context, source: string, instance: string, { host }: { host?: string }) => {
        const { result } = await runWorkflow(context, 'discardInstance', { source, instance, host })
        context.output.result(result ?? { source, instance }, [`discarded ${instance}${formatHostSuffix(result?.host)}`])
      }),
    )
}

/**
 * Flags that only apply together with another flag, keyed by that flag. They are rejected otherwise, because ignoring them would mislead
 * the user.
 */
const DEPENDENT_FLAGS = {
  inPlace: { '--confirm': 'confirm' },
  time: { '--timeline': 'timeline' },
  offline: {
    '--identity': 'identity',
    '--public-key': 'publicKey',
    '--engine-setting': 'engineSetting',
  },
} as const

function validateRestoreFlags(o: RestoreCommandOptions): void {
  if (o.inPlace && o.offline) {
    throw errors.inputInvalid('--in-place and --offline cannot be combined', {
      object: '--offline',
      next: 'use --offline to restore into a folder on this machine, or --in-place to replace the live database',
    })
  }
  const narrowing = (o.part && '--part') || (o.mode && '--mode') || (o.to && '--to') || (o.toSequence !== undefined && '--to-sequence')
  const conflictWithTable = o.table && (narrowing || (o.inPlace && '--in-place'))
  if (conflictWithTable)
    throw errors.inputInvalid(`${conflictWithTable} cannot be combined with --table`, {
      object: conflictWithTable,
      next: `leave ${conflictWithTable} out: the restore prints the command that copies the table into the live database`,
    })
  const conflictWithOffline = o.offline && (narrowing || (o.table && '--table'))
  if (conflictWithOffline)
    throw errors.inputInvalid(`${conflictWithOffline} cannot be combined with --offline, which restores the whole recovery point`, {
      object: conflictWithOffline,
      next: `leave ${conflictWithOffline} out`,
    })
  if (o.time !== undefined && !o.table)
    throw errors.inputInvalid('--time needs --table', {
      object: '--time',
      next: 'name a table, or recover everything: holdfast pitr <source> --time …',
    })
  if (!o.safetyBackup && !o.inPlace)
    throw errors.inputInvalid('--no-safety-backup needs --in-place', {
      object: '--no-safety-backup',
      next: 'add --in-place, or leave --no-safety-backup out',
    })
  if (o.repository?.includes(':') && !o.offline)
    throw errors.inputInvalid('--repository needs --offline', {
      object: '--repository',
      next: 'add --offline, or choose a repository of holdfast.yaml that has copies of the source',
    })
  for (const [needed, option] of [
    ['inPlace', '--in-place'],
    ['time', '--time'],
    ['offline', '--offline'],
  ] as const) {
    const ignored = Object.entries(DEPENDENT_FLAGS[needed]).find(([, key]) => o[key] !== undefined)?.[0]
    if (ignored === undefined || o[needed]) continue
    throw errors.inputInvalid(`${ignored} needs ${option}`, { object: ignored, next: `add ${option}, or leave ${ignored} out` })
  }
}

async function runRestore(
  context: CommandContext,
  source: string | undefined,
  point: string | undefined,
  o: RestoreCommandOptions,
): Promise<number> {
  if (source === undefined)
    throw errors.inputInvalid("missing required argument 'source'", { object: 'source', next: 'holdfast restore --help' })
  if (o.table) {
    await restoreTables(context, source, point, { ...o, table: o.table })
    return EXIT.ok
  }
  const choice = {
    parts: o.part,
    into: o.into,
    mode: o.mode,
    to: o.to,
    toSequence: o.toSequence,
    repository: o.repository,
    ...(!o.safetyBackup && { safetyBackup: false }),
  }
  const target = o.inPlace ? 'in-place' : 'new-instance'
  const input = { source, recoveryPoint: point ?? 'latest', target, confirm: o.confirm, requestedBy: o.by, ...choice }
  const { result } = await runWorkflow(context, 'restore', input)
  context.output.result(result, result ? formatRestoreReport(result) : [])
  return EXIT.ok
}

async function runOfflineRestore(
  context: CommandContext,
  source: string | undefined,
  point: string | undefined,
  o: RestoreCommandOptions,
): Promise<number> {
  const { repository, identity, publicKey, into } = o
  if (!source || !repository || !identity || !publicKey || !into) {
    const next = `holdfast restore --offline --repository folder:/backups --identity identity.txt --public-key <id=base64> --into /srv/restored ${source ?? 'orders'}`
    throw errors.inputInvalid('--offline needs a source, --repository, --identity, --public-key and --into', { object: '--offline', next })
  }
  const stopping = new AbortController()
  const stop = () => stopping.abort(new Error('stopped by Ctrl-C'))
  process.on('SIGINT', stop)
  try {
    const done = await restoreOffline({
      source,
      point: point ?? 'latest',
      repository,
      identityFile: identity,
      into,
      publicKeys: publicKey,
      engineSettings: o.engineSetting ?? [],
      signal: stopping.signal,
      onProgress: (progress) =>
        context.output.live ? context.output.progress(formatProgress(progress)) : context.output.progress(progress.phase),
    })
    const lines = [
      `restored ${done.id}`,
      ...done.files.map((file) => `  ${file}`),
      ...done.warnings.map((warning) => `warning: ${warning}`),
      'next:',
      ...done.next.map((line) => `  ${line}`),
    ]
    context.output.result(done, lines)
    return done.warnings.length > 0 ? EXIT.degraded : EXIT.ok
  } finally {
    process.off('SIGINT', stop)
  }
}

interface RebuildOptions {
  set?: string[]
  by: string
  detach: boolean
}

/** Registers `rebuild`, which asks an application to rebuild a projection from its events. */
export function addRebuildCommand(program: Command, action: ActionWrapper): void {
  program
    .command('rebuild <projection>')
    .description('rebuild a projection through the admin API of its application')
    .option('--set <key=value>', 'override a value of the configured body, like from_sequence=0; repeatable', collectRepeated)
    .addOption(byOption())
    .option(...DETACH_OPTION)
    .action(
      action(async (context, projection: string, { set = [], by, detach }: RebuildOptions) => {
        const parameters = Object.fromEntries(set.map(parseParameter))
        const input = { projection, parameters, requestedBy: by }
        const { workflowId, result } = await runWorkflow(context, 'rebuildProjection', input, { detach })
        context.output.result(result ?? { workflowId }, [result ? `rebuilt ${projection}: ${JSON.stringify(result.response)}` : workflowId])
      }),
    )
}

/** Parses `name=value`. The value is read as JSON if possible, and as a string otherwise. */
function parseParameter(text: string): [string, unknown] {
  const at = text.indexOf('=')
  if (at < 1)
    throw errors.inputInvalid(`"${text}" is not a parameter`, { object: '--set', next: 'write name=value, like --set from_sequence=0' })
  const value = text.slice(at + 1)
  try {
    return [text.slice(0, at), JSON.parse(value)]
  } catch {
    return [text.slice(0, at), value]
  }
}

interface TableOptions {
  table: string[]
  into?: string
  by: string
}

function addCopyBackCommand(program: Command, action: ActionWrapper): void {
  program
    .command('copy-back <source> <instance>')
    .description('copy dropped tables or missing rows from a restored instance')
    .requiredOption('--table <name>', 'copy this table into the live database; repeatable', collectRepeated)
    .option('--into <name>', 'create a table of this name with all rows; leave the live one alone')
    .option('--no-triggers', 'fire no triggers and check no foreign keys; needs a superuser')
    .addOption(byOption())
    .action(
      action(async (context, source: string, instance: string, { table, into, triggers, by }: TableOptions & { triggers: boolean }) => {
        const { result } = await runWorkflow(context, 'copyBack', { source, instance, tables: table, into, triggers, requestedBy: by })
        context.output.result(result, formatWorkflowResult('copyBack', result))
      }),
    )
}

/**
 * Restores tables to a new instance and shows what a copy-back would change. With `into`, it also copies the rows to that new table, which
 * leaves existing data untouched, and discards the instance.
 */
async function restoreTables(
  context: CommandContext,
  source: string,
  point: string | undefined,
  {
    table: tables,
    into,
    by: requestedBy,
    time,
    timeline,
    repository,
  }: TableOptions & { time?: string; timeline?: number; repository?: string },
): Promise<void> {
  if (time !== undefined && point !== undefined)
    throw errors.inputInvalid('--time cannot be combined with a recovery point', { object: point, next: `leave ${point} out` })
  if (into !== undefined && tables.length > 1)
    throw errors.inputInvalid('--into takes the rows of one table only', { object: '--into', next: 'name one --table' })
  const type = time === undefined ? 'restore' : 'pointInTimeRecovery'
  const moment = time === undefined ? { recoveryPoint: point ?? 'latest', requestedBy } : { target: { time, timeline } }
  const { result: restored } = await runWorkflow(context, type, { source, tables, repository, ...moment })
  if (into === undefined || !restored?.tables?.length) return context.output.result(restored, formatWorkflowResult(type, restored))
  const place = { source, instance: restored.instance, host: restored.host }
  const { result } = await runWorkflow(context, 'copyBack', { ...place, tables, into, requestedBy }).catch((error: unknown) => {
    context.output.note(`to try again: ${restored.tables?.[0]?.copyBack} --into ${quoteShellArg(into)}\n${formatDiscardHint(place)}`)
    throw error
  })
  await runWorkflow(context, 'discardInstance', place)
  const combined = result && { ...result, warnings: [...(restored.warnings ?? []), ...result.warnings] }
  context.output.result(combined, combined ? formatCopyBackResult(combined) : [])
}
