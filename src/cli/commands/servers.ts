/** Implements the long-running commands `up`, `worker`, `serve` and `mcp`. */
import { resolve } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import type { OptionValues } from 'commander'
import type { Config } from '../../config/schema.ts'
import { readConfigSummary } from '../../config/temporal-endpoint.ts'
import type { RunningWebServer } from '../../web/listen.ts'
import { errors } from '../../core/errors.ts'
import { plural } from '../../core/format.ts'
import { VERSION } from '../../core/version.ts'
import { redact } from '../../util/logging/redaction.ts'
import { resolveStateDir } from '../../util/process/state-lock.ts'
import { takeReadinessNotifier } from '../../util/process/systemd.ts'
import { createSignInLink, findPageUrl, SIGN_IN_LINK_TERMS } from '../../web/sessions.ts'
import { DEFAULT_WEB_PORT, temporalUiUrl } from '../../contract/urls.ts'
import { describeSandboxProblem } from '../../temporal/task-queues.ts'
import { planSchedules } from '../../temporal/schedules.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import { setDefaultLogLevel } from '../../util/logging/logger.ts'
import {
  byOption,
  type CommandContext,
  getCurrentUser,
  type ListenOptions,
  parsePort,
  selectCommandTemporal,
  withServices,
} from '../context.ts'

const READ_ONLY_NOTICE = 'Read only. To start backups and restores there: holdfast sign-in'

const toAbsolutePath = (path: string): string => resolve(path)

const addListenOptions = (command: CliCommand): CliCommand =>
  command
    .option('--port <port>', 'port of the web UI', String(DEFAULT_WEB_PORT))
    .option('--host <address>', 'address of the web UI (default: loopback only)')
    .option('--tls-cert <file>', 'TLS certificate with its chain, in PEM format', toAbsolutePath)
    .option('--tls-key <file>', 'private key of the certificate, in PEM format', toAbsolutePath)

/** Adds the options of each command that can run as a service. `holdfast service install` accepts the same options. */
export const ADD_SERVER_OPTIONS = {
  up: (command: CliCommand) =>
    addListenOptions(command)
      .option(
        '--state-dir <folder>',
        "folder for Temporal's state (default: state, next to the configuration)",
        toAbsolutePath,
      )
      .option('--ui-port <port>', 'also serve the Temporal UI, for this user and root, on this loopback port')
      .option('--no-schedules', 'create no schedules and take no first backups, as after a total loss'),
  worker: (command: CliCommand) =>
    command.option('--roles <list>', 'comma-separated roles: control, data, host:<name>', 'control,data'),
  serve: addListenOptions,
}

/** Registers `up`, `worker`, `serve` and `mcp`. */
export function addServerCommands(program: CliCommand): void {
  ADD_SERVER_OPTIONS.up(program.command('up'))
    .description('run Temporal, a worker, the web UI and the schedules until stopped')
    .handle(runUp)
  ADD_SERVER_OPTIONS.worker(program.command('worker')).description('run a worker until it is stopped').handle(runWorker)
  ADD_SERVER_OPTIONS.serve(program.command('serve'))
    .description('serve the web UI, the API and the metrics until stopped')
    .handle(runServer)
  program
    .command('mcp')
    .description('serve an AI agent with MCP, on stdin and stdout')
    .addOption(byOption('person whom the agent acts for'))
    .option('--page <url>', 'address of the web UI, where a person confirms requests')
    .handle(async (context, { requestedBy: name, page: pageUrl }) => {
      const { serveStdin } = await import('../../web/mcp/server.ts')
      await withServices(context, (services, config) => serveStdin({ services, config, name, pageUrl }))
    })
}

/**
 * Parses the options that say where the web UI listens.
 *
 * @throws INPUT_INVALID if the port is invalid, or only one of the TLS files is given.
 */
export function parseListenOptions({ host, port, tlsCert: cert, tlsKey: key }: OptionValues): ListenOptions {
  if ((cert === undefined) !== (key === undefined))
    throw errors.inputInvalid('--tls-cert and --tls-key must be used together', {
      next: 'give both, or leave both out',
    })
  return {
    host,
    port: parsePort(port, { least: 0, next: `use a number, like --port ${DEFAULT_WEB_PORT}` }),
    tls: cert && { cert, key },
  }
}

function runUp({ wiring, options, output }: CommandContext, values: OptionValues): Promise<void> {
  const notifyReady = takeReadinessNotifier()
  // In a terminal, the JSON log would bury the messages for the user. The web UI shows failed runs.
  setDefaultLogLevel(notifyReady ? 'warn' : 'error')
  return wiring.up({
    configFile: options.config,
    stateDir: resolveStateDir(options.config, values['stateDir']),
    page: parseListenOptions(values),
    uiPort: values['uiPort'] && parsePort(values['uiPort'], { next: 'holdfast up --ui-port 8233' }),
    hasSchedules: values['schedules'],
    report: (text) =>
      process.stderr.write(`${options.json ? JSON.stringify({ message: redact(text) }) : redact(text)}\n`),
    async onReady({ config, ...info }) {
      const { address, namespace } = config.temporal
      const sources = Object.keys(config.sources).length
      const schedules = values['schedules'] ? planSchedules(config).length : 0
      const { sandboxProblem: problem } = info
      // More people can read a journal or a container's log than the configuration.
      const link = process.stdout.isTTY
        ? await createSignInLink(config.access, { name: getCurrentUser(), pageUrl: await findPageUrl(config) })
        : undefined
      output.result({ ...info, signInUrl: link?.url, address, sources, schedules }, [
        `Holdfast ${VERSION} is up with ${plural(sources, 'source')} and ${plural(schedules, 'schedule')}. It reloads ${options.config} when you save it.`,
        `Page:      ${info.pageUrl}`,
        `Sign in:   ${link ? `${link.url} (${SIGN_IN_LINK_TERMS})` : 'holdfast sign-in prints a link'}`,
        `Temporal:  ${address}, ${problem ? 'open to all users of this machine' : 'only for this user and root'}; state in ${info.stateFile}`,
        info.uiUrl && `Its UI:    ${info.uiUrl}; without internal runs: ${temporalUiUrl(info.uiUrl, namespace)}`,
        problem &&
          (problem.landlockAbi
            ? `Sandbox:   ${describeSandboxProblem(problem)}`
            : `Warning:   ${describeSandboxProblem(problem)}\n  next: ${problem.next}; then restart`),
        notifyReady || process.env['HOLDFAST_IN_CONTAINER']
          ? undefined
          : 'Ctrl-C stops it. To keep it running, also after a reboot: holdfast service install',
      ])
      await notifyReady?.()
    },
  })
}

function runWorker({ wiring, options, output }: CommandContext, { roles }: OptionValues): Promise<void> {
  const notifyReady = takeReadinessNotifier()
  return wiring.serve({
    configFile: options.config,
    roles,
    async onReady(worker) {
      output.result(worker, [`Worker ${worker.roles} is connected to ${worker.address}. Ctrl-C stops it`])
      await notifyReady?.()
    },
  })
}

async function runServer(context: CommandContext, values: OptionValues): Promise<void> {
  const listenOptions = parseListenOptions(values)
  const notifyReady = takeReadinessNotifier()
  // Imported lazily, so that other commands do not load Fastify.
  const { servePage } = await import('../../web/listen.ts')
  await withServices(context, (services, config) =>
    servePage({ services, config, ...listenOptions }, async (page) => {
      const { url, canAct } = page
      context.output.result({ url, canAct }, [`${url}   Ctrl-C stops it`, canAct ? undefined : READ_ONLY_NOTICE])
      await notifyReady?.()
      if (config.serverSources || config.temporal.standby) void followConfig(context, page, config)
    }),
  )
}

/**
 * Follows the discovered databases and the takeovers, for as long as the process runs. A failed reload is repeated in
 * the next round.
 */
async function followConfig(
  { wiring, options }: CommandContext,
  page: RunningWebServer,
  initial: Config,
): Promise<never> {
  const { createInventoryTimer, DISCOVERY_INTERVAL_MS, loadInventories } = await import(
    '../../config/discovery/load-inventories.ts'
  )
  const isTimeToRead = createInventoryTimer()
  const { endpoint: written } = await readConfigSummary(options.config).catch(() => ({ endpoint: initial.temporal }))
  let shown = initial
  const refresh = async () => {
    const temporal = await selectCommandTemporal(options.config, written)
    const known = temporal.address === shown.temporal.address ? shown : { ...shown, temporal }
    const config = isTimeToRead(known) ? await loadInventories(known) : known
    if (config === shown) return
    const services = await wiring.openServices(config)
    await page.reload({ services, config, onClose: () => services.close() })
    shown = config
  }
  for (;;)
    await delay(DISCOVERY_INTERVAL_MS, undefined, { ref: false })
      .then(refresh)
      .catch(() => {})
}
