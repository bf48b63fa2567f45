/** Implements `take-over`, which moves the control plane to the standby Temporal and back. */
import { resolve } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import type { Client } from '@temporalio/client'
import { loadConfig } from '../../config/load.ts'
import type { Config } from '../../config/schema.ts'
import { WATCH_GROUPS } from '../../contract/group-watch.ts'
import { CONTROL_QUEUE } from '../../contract/queues-and-roles.ts'
import { errors, hasErrorCode, messageOf } from '../../core/errors.ts'
import { plural } from '../../core/format.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { selectNewestTakeover, type Takeover } from '../../core/records/takeovers.ts'
import { resolveStateDir } from '../../util/process/state-lock.ts'
import { listRuns, typesQuery, VISIBLE_TYPES } from '../../monitoring/status/read-temporal.ts'
import { loadInventories } from '../../config/discovery/load-inventories.ts'
import { claimRepositories } from '../../temporal/repository-ownership.ts'
import { ignoreMissingWorkflow, readGroupObservations } from '../../temporal/group-watch.ts'
import { readOwnership } from '../../temporal/notices.ts'
import { reconcileSchedules, requireOwnNamespace } from '../../temporal/schedules.ts'
import { registerSearchAttributes } from '../../temporal/search-attributes.ts'
import { countWorkers } from '../../temporal/task-queues.ts'
import { byOption, type CommandContext, withClientOf } from '../context.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import { openKit } from '../../restore/kit/kit-file.ts'
import { selectCredentials } from '../../restore/kit/select-credentials.ts'
import { unpackKit } from '../../restore/kit/unpack.ts'
import { PASSPHRASE_OPTION, readPassphrase } from '../recovery-kit.ts'
import { setDefaultLogLevel } from '../../util/logging/logger.ts'
import { applyConfig } from './doctor-and-apply.ts'

interface TakeOverOptions {
  kit?: string
  into?: string
  passphraseFile?: string
  here?: boolean
  back: boolean
  worker: boolean
  requestedBy: string
}

/** The runs that change a live system, and must not be abandoned halfway while their control plane still works. */
const LIVE_TYPES = [
  'failover',
  'failback',
  'rebuildStandby',
  'restore',
  'pointInTimeRecovery',
  'recoverSite',
  'copyBack',
  'migrate',
]
const FORMER_TIMEOUT_MS = 3_000
const ALARM_INTERVAL_MS = 2_000
const ROLES = 'control,data'

/** Registers `take-over`. */
export function addTakeOverCommand(program: CliCommand): void {
  const command = program.command('take-over [kit]')
  command
    .description('move the control plane to the standby Temporal, and run a worker until stopped')
    .option('--here', 'move it to the Temporal in use, as after a total loss, and run no worker')
    .option('--back', 'move it back to temporal.address, whose own workers then serve it', false)
    .option('--no-worker', 'exit after the takeover, because a control worker runs already')
    .option('--into <folder>', "folder for the kit's configuration and keys (default: the current one)")
    .option(...PASSPHRASE_OPTION)
    .addOption(byOption())
    .handle<TakeOverOptions>((context, options) => {
      if (!options.here) return takeOver(context, options)
      if (options.kit) command.error('--here cannot be combined with a kit')
      command.checkOptions('--here', ['--here', '--by'])
      return applyConfig(context, { schedules: true, dryRun: false }, (client, config) =>
        claimFor(context, client, config, { person: options.requestedBy }),
      )
    })
}

/**
 * Claims the repositories, and describes which of them have the record. The command is degraded if any repository lacks
 * it.
 */
async function claimFor(
  context: CommandContext,
  client: Client,
  config: Config,
  options: Parameters<typeof claimRepositories>[1],
) {
  const services = await context.wiring.openServices(config)
  const claim = await claimRepositories({ ...services, config, client }, options).finally(() => services.close())
  const { takeover, repositories } = claim
  context.isDegraded = repositories.some(({ problem }) => problem !== undefined)
  const lines = [
    `The Temporal at ${takeover.address} now owns the repositories (takeover ${takeover.number}).`,
    ...repositories.map(({ repository, problem }) =>
      problem === undefined
        ? `  ${repository}: recorded`
        : `  ${repository}: NOT recorded; a control worker keeps trying. ${problem}`,
    ),
  ]
  return { claim, lines }
}

async function takeOver(context: CommandContext, options: TakeOverOptions): Promise<void> {
  const { output } = context
  // Imported here, because other commands start faster without Temporal's client.
  const { readSeenTakeover, saveSeenTakeover, swapServers } = await import('../../temporal/control-plane.ts')
  const configFile = await findConfigFile(context, options)
  const stateDir = resolveStateDir(configFile)
  const written = await loadConfig(configFile)
  if (!written.temporal.standby)
    throw errors.configInvalid(`Cannot take over: ${configFile} names no standby Temporal`, {
      object: 'temporal.standby',
      next: 'set temporal.standby.address on all hosts, and restart their workers (docs/two-regions.md). With holdfast up: holdfast take-over --here',
    })
  const temporal = options.back ? written.temporal : swapServers(written.temporal)
  await requireServer(temporal, options.back ? 'temporal.address' : 'temporal.standby.address')

  return withClientOf(temporal, async (client) => {
    // Everything that can refuse the takeover comes before the claim, which stops the other control plane.
    const [config, former, seen] = await Promise.all([
      loadInventories({ ...written, temporal }),
      inspectFormerServer(swapServers(temporal)),
      readSeenTakeover(stateDir),
    ])
    await requireOwnNamespace(client, config)
    await registerSearchAttributes(client)

    // The runs of an earlier period of service would otherwise continue, perhaps days after their last step.
    const known = [...former, seen]
    const { own, replacedBy } = await readOwnership(client)
    const newest = selectNewestTakeover([own, replacedBy, ...known])
    const isInUse = newest ? newest === own : options.back
    const terminated = isInUse ? [] : await terminateRuns(client)

    const { claim, lines } = await claimFor(context, client, config, {
      person: options.requestedBy,
      known,
      keepsOwn: true,
    })
    // The workers of this machine also learn of the takeover from Temporal.
    await saveSeenTakeover(stateDir, claim.takeover).catch(() => {})
    const { create, update, unchanged } = await reconcileSchedules(client, config, { dryRun: false })

    const schedules = create.length + update.length + unchanged.length
    output.result({ ...claim, schedules, terminated, config: configFile }, [
      ...lines,
      `Applied ${plural(schedules, 'schedule')}. Runs in progress and pauses of schedules stay with the former Temporal.`,
      terminated.length > 0
        ? `Terminated the runs that were open when this Temporal was last in use: ${terminated.join(', ')}`
        : undefined,
      'Running workers follow within seconds. No database was changed or fenced.',
    ])
    if (options.worker && !options.back) await runWorker(context, client, config, configFile)
  })
}

async function findConfigFile(
  { options, output }: CommandContext,
  { kit, into, passphraseFile }: TakeOverOptions,
): Promise<string> {
  if (kit === undefined && into !== undefined)
    throw errors.inputInvalid('--into needs a recovery kit', {
      next: 'name the kit, or select a configuration with --config',
    })
  if (kit === undefined) return options.config
  const opened = await openKit(kit, await readPassphrase(passphraseFile))
  const recovered = await unpackKit(opened, resolve(into ?? '.'), { awaitsRecovery: false })
  for (const note of await selectCredentials(recovered, opened)) output.note(note)
  return recovered.file
}

/**
 * @throws TEMPORAL_UNREACHABLE if the server that is to take over does not answer. `setting` is the key of its address.
 */
async function requireServer(server: Config['temporal'], setting: string): Promise<void> {
  const { connectClient } = await import('../../util/network/temporal-connection.ts')
  const client = await connectClient(server).catch((cause: unknown) => {
    if (!hasErrorCode(cause, 'TEMPORAL_UNREACHABLE')) throw cause
    throw errors.temporalUnreachable(`Cannot take over, and nothing was changed: ${messageOf(cause)}`, {
      object: server.address,
      next: `start that Temporal, or correct ${setting}; then repeat the command`,
      cause,
    })
  })
  await client.connection.close()
}

/**
 * Returns the takeovers that the server to be replaced knows, or none if it does not answer.
 *
 * @throws BUSY if it still works on a run that changes a live system.
 */
async function inspectFormerServer(server: Config['temporal']): Promise<(Takeover | undefined)[]> {
  const { withShortConnection } = await import('../../util/network/temporal-connection.ts')
  const inspect = async (client: Client) => ({
    ...(await readOwnership(client)),
    runs: await listRuns(client, `${typesQuery(LIVE_TYPES)} AND ExecutionStatus = 'Running'`, 10),
    workers: await countWorkers(client, server.namespace, CONTROL_QUEUE),
  })
  const {
    own,
    replacedBy,
    runs = [],
    workers = 0,
  } = (await withShortConnection(server, FORMER_TIMEOUT_MS, inspect).catch(() => undefined)) ?? {}
  const [run] = runs
  if (!run || workers === 0 || replacedBy) return [own, replacedBy]
  throw errors.busy(`Cannot take over: the Temporal at ${server.address} still works on ${run.workflowId}`, {
    object: run.workflowId,
    next: `let it finish, or end it: holdfast run show ${quoteShellArg(run.workflowId)}. A stopped control worker counts for two more minutes`,
  })
}

/**
 * Terminates the open runs, their locks, and the probes, whose last observations are outdated. Returns the IDs of the
 * runs.
 */
async function terminateRuns({ workflow }: Client): Promise<string[]> {
  const query = `${typesQuery([...VISIBLE_TYPES, 'resourceLock', WATCH_GROUPS])} AND ExecutionStatus = 'Running'`
  const open = await Array.fromAsync(workflow.list({ query }))
  for (const { workflowId, runId } of open)
    await workflow
      .getHandle(workflowId, runId)
      .terminate('another control plane was in use meanwhile')
      .catch(ignoreMissingWorkflow)
  return open.flatMap(({ type, workflowId }) => (VISIBLE_TYPES.includes(type) ? workflowId : []))
}

/** Runs a control and data worker until the process is stopped, and prints the alarms of the failover groups. */
async function runWorker(
  { wiring, options, output }: CommandContext,
  client: Client,
  config: Config,
  configFile: string,
): Promise<void> {
  const stopped = new AbortController()
  const holdfast = configFile === options.config ? 'holdfast' : `holdfast --config ${quoteShellArg(configFile)}`
  // The log would bury the messages for the user.
  setDefaultLogLevel('error')
  let shown: string[] = []
  const showAlarms = async () => {
    const alarms = Object.values(await readGroupObservations(client)).flatMap((group) => group.alarms)
    for (const { text, detail, command } of alarms.filter(({ text }) => !shown.includes(text)))
      output.note(`P1: ${text}: ${detail}\n  next: ${command.replace(/^holdfast/, holdfast)}`)
    shown = alarms.map(({ text }) => text)
  }
  const followAlarms = async () => {
    while (await delay(ALARM_INTERVAL_MS, true, { signal: stopped.signal }).catch(() => false))
      await showAlarms().catch(() => {})
  }
  const hasGroups = Object.keys(config.failoverGroups).length > 0
  const onReady = async ({ address }: { address: string }) => {
    if (address !== config.temporal.address)
      return output.note(
        `The control plane has moved. This worker is connected to ${address}. If another one runs there, Ctrl-C stops this one.`,
      )
    output.note(`Worker ${ROLES} is connected to ${address}. Ctrl-C stops it, and with it the backups and alarms.`)
    output.note(`To keep it running: ${holdfast} service install worker (on a database host, add its role to --roles).`)
    output.note(`For the page: ${holdfast} service install serve`)
    if (hasGroups)
      output.note(
        'If a failover group has no primary, its P1 message follows within a minute. Run its command in another terminal.',
      )
  }
  if (hasGroups) void followAlarms()
  await wiring.serve({ configFile, roles: ROLES, onReady }).finally(() => stopped.abort())
}
