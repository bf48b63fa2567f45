/** Plays the people on call. They answer at once, and use only the commands that Holdfast prints. */
import { appendFile, readFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { RunView } from '../../src/contract/updates-and-signals.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { DEFAULT_WEB_PORT, runApiPath } from '../../src/contract/urls.ts'
import type { RunDescription } from '../../src/temporal/runs/describe.ts'
import type { HostName } from './hosts.ts'
import type { TestBed } from './setup.ts'

/** A notification as the webhook received it. `receivedAt` is in epoch milliseconds. */
export interface Page {
  event: 'opened' | 'changed' | 'ended' | 'announced'
  thread: string
  severity: string
  title: string
  summary: string
  commands?: string[]
  receivedAt: number
}

/** The output of `holdfast run show --json`. */
type ShownRun = Partial<RunView> & {
  status: string
  ended?: string
  commands?: string[]
  failure?: { message: string; next: string }
}

/** A run that the operators attended to its end. */
export interface AttendedRun<Result> {
  /** Undefined if the run failed. */
  result?: Result
  failure?: ShownRun['failure']
  /** The time at which the operators attested a fence, in epoch milliseconds. */
  attestedAt?: number
}

const ALL_EXIT_CODES = Array.from({ length: 256 }, (_, code) => code)
/** Longer than every goal. A run that takes longer has neither ended nor offered a way forward. */
const RUN_TIMEOUT_MS = 600_000
/**
 * The actions that move a waiting run forward, in the order in which the operators prefer them. They retry a step once.
 */
const WAYS_FORWARD = ['approve', 'attest-fenced', 'continue-unplanned', 'retry-step', 'skip-step']

/** Runs a command, and records it with its output in `operator.log`. Does not throw if the command fails. */
export async function runCommand(
  { hosts, dir, operatorHost }: TestBed,
  command: string,
  host: HostName = operatorHost,
) {
  const result = await hosts[host].shell(command, { accept: ALL_EXIT_CODES })
  const { exitCode, durationMs, stdout, stderr } = result
  const heading = `${new Date().toISOString()} ${host}$ ${command}  # exit code ${exitCode} after ${durationMs} ms`
  await appendFile(join(dir, 'operator.log'), `${heading}\n${stderr}${stdout}\n`)
  return result
}

/** Runs a `holdfast` command with `--json`. Throws unless it succeeds or ends as degraded. */
export async function readJson<T>(bed: TestBed, command: string, host?: HostName): Promise<T> {
  const { exitCode, stdout, stderr } = await runCommand(bed, `${command} --json`, host)
  if (exitCode !== 0 && exitCode !== 3) throw new Error(`${command} exited with ${exitCode}: ${stderr}${stdout}`)
  return JSON.parse(stdout)
}

/** Returns all notifications so far, oldest first. */
export async function readPages({ dir }: TestBed): Promise<Page[]> {
  const lines = (await readFile(join(dir, 'pages.jsonl'), 'utf8').catch(() => '')).split('\n')
  return lines.slice(0, -1).map((line) => JSON.parse(line))
}

/** Returns the latest message of each P1 incident that was open at the time `at`, in epoch milliseconds. */
export function listOpenAlarms(pages: readonly Page[], at = Date.now()): Page[] {
  const latest = new Map(pages.filter(({ receivedAt }) => receivedAt <= at).map((page) => [page.thread, page]))
  return [...latest.values()].filter(({ event, severity }) => event !== 'ended' && severity === 'P1')
}

/** Waits for a P1 message with a failover command that arrives after `since`. Returns the message and that command. */
export async function awaitFailoverPage(bed: TestBed, since: number): Promise<Page & { command: string }> {
  const find = async () => {
    for (const page of listOpenAlarms(await readPages(bed))) {
      const command = page.commands?.find((text) => text.startsWith('holdfast failover '))
      if (command && page.receivedAt >= since) return { ...page, command }
    }
    return undefined
  }
  return until(find, { timeoutMs: 240_000, everyMs: 250, label: 'a P1 message with a failover command' })
}

/** Requests a path from the web server on the operators' host. */
export const requestPage = ({ hosts, operatorHost }: TestBed, path: string) =>
  hosts[operatorHost].shell(`curl -fsS http://127.0.0.1:${DEFAULT_WEB_PORT}${path}`)

const fillPlaceholders = (command: string) => command.replaceAll('<text>', 'disaster').replaceAll('<name>', 'cy')

/** Starts a run with a command as Holdfast printed it, and returns the ID of the run. */
export async function startRun(bed: TestBed, command: string): Promise<string> {
  return (await readJson<{ workflowId: string }>(bed, `${fillPlaceholders(command)} --by ana --detach`)).workflowId
}

/**
 * Approves the plans of a run, and follows its advice whenever it waits, until it ends. Throws if it offers no command
 * that works.
 */
export async function attendRun<Result>(bed: TestBed, run: string): Promise<AttendedRun<Result>> {
  let attestedAt: number | undefined
  let shown: ShownRun | undefined
  const retried = new Set<string>()
  const act = async (command: string) => {
    if (command.startsWith('holdfast run retry-step')) retried.add(command)
    const person = command.startsWith('holdfast run approve') ? 'bo' : 'ana'
    bed.say(`  ${person}: ${command}`)
    return (await runCommand(bed, `${fillPlaceholders(command)} --by ${person}`)).exitCode === 0
  }
  const attend = async () => {
    // Polling with the command line would take the processor from the hosts.
    const { view, endedAt } = JSON.parse((await requestPage(bed, runApiPath(run))).stdout) as RunDescription
    shown = { status: 'RUNNING', ...view }
    if (!endedAt && !view?.decision && !view?.awaiting) return undefined
    shown = await readJson<ShownRun>(bed, `holdfast run show ${run}`)
    const { ended, commands = [] } = shown
    if (ended) return shown
    // Holdfast rejects an attestation while it sees the old primary run, and asks the operators to power it off.
    const running = /(east|west) still runs:.* power off its host/.exec(shown.awaiting?.reason ?? '')?.[1]
    if (running) {
      bed.say(`  the attestation is rejected, so ana kills the server of ${running}`)
      await bed.hosts[running as HostName].shell('pkill -KILL -x postgres', { accept: [0, 1] })
      attestedAt = undefined
    }
    const ways = WAYS_FORWARD.flatMap((action) => commands.filter((text) => text.startsWith(`holdfast run ${action} `)))
    const command = ways.find((text) => !retried.has(text)) ?? ways[0]
    const startedAt = Date.now()
    if (command && (await act(command)) && command.includes('attest-fenced')) attestedAt ??= startedAt
    return undefined
  }
  const { failure } = await until(attend, {
    timeoutMs: RUN_TIMEOUT_MS,
    everyMs: 500,
    label: `the end of ${run}`,
  }).catch((cause) => {
    throw new Error(
      `${run} did not end. It was in the phase ${shown?.phase}, and waited for: ${JSON.stringify(shown?.awaiting)}`,
      {
        cause,
      },
    )
  })
  return failure
    ? { failure, attestedAt }
    : { result: await readJson<Result>(bed, `holdfast run follow ${run}`), attestedAt }
}

/** Starts and attends a run. If it fails, starts the run that its error recommends, once. Throws if that fails too. */
export async function completeRun<Result>(
  bed: TestBed,
  command: string | { run: string },
): Promise<AttendedRun<Result> & { result: Result }> {
  const attend = async (printed: string) => {
    bed.say(`  ana: ${printed}`)
    return attendRun<Result>(bed, await startRun(bed, printed))
  }
  let attended = await (typeof command === 'string' ? attend(command) : attendRun<Result>(bed, command.run))
  const next = /holdfast (failover|failback|standby rebuild) [^;.]*/.exec(attended.failure?.next ?? '')?.[0]
  if (next) attended = await attend(next)
  const { result, failure } = attended
  if (result === undefined)
    throw new Error(`The run failed without a way forward: ${failure?.message}; next: ${failure?.next}`)
  return { ...attended, result }
}
