/**
 * The crash harness. It kills or freezes a workflow's worker at a given activity, continues with a new worker, and
 * reports the outcome. The test checks the resulting state.
 */
import { existsSync, readFileSync, statSync } from 'node:fs'
import { mkdtemp, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import type { WorkflowHandle } from '@temporalio/client'
import { type Daemon, startDaemon } from '../../../src/util/process/run.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { settle } from './interceptor.ts'
import { CRASH_ENV, type CrashPlan, type CrashTime, encodePlan, markerFiles, getPollingFile } from './plan.ts'

/** A second crash in the same workflow run, which kills the worker that replaced the first. */
export interface SecondKill {
  activity: string
  when: 'before' | 'after'
}

export interface CrashOptions {
  /** The worker's entry file. It runs unmodified, with the crash interceptor preloaded. */
  workerEntry: string
  workerArgs?: readonly string[]
  env?: Readonly<Record<string, string>>
  startWorkflow(): Promise<WorkflowHandle>
  /** The activity to crash at: its type, or `type#id` as returned by `listActivities`. */
  activity: string
  when: CrashTime
  /**
   * Also kills the replacement worker, so that a third worker finishes the run. Requires `when` to be `before` or
   * `after`.
   */
  secondKill?: SecondKill | undefined
  /**
   * Polled while the worker is frozen; returning true resumes the worker. It also resumes when the activity is retried
   * or the run ends.
   */
  resumeWhen?(): boolean | Promise<boolean>
  /** Timeout for the entire run; 120 s by default. */
  timeoutMs?: number
  /** Aborts the crash test and stops its workers. */
  signal?: AbortSignal | undefined
  /** Runs concurrently with the workflow until it ends, for example to simulate an operator. */
  alongside?(handle: WorkflowHandle): Promise<void>
  /** Called after the run has ended and before the last worker stops. */
  beforeStop?(): Promise<void>
}

export interface CrashResult {
  handle: WorkflowHandle
  /** The workflow's result or error. */
  outcome: { value: unknown } | { error: unknown }
  /** The attempt that crashed. Undefined if `when` is `never`. */
  crashed?: CrashedAttempt
  /**
   * A unique string in the `HOLDFAST_CRASH` environment variable. All children of the workers inherit it, so it can be
   * used to find them.
   */
  mark: string
  /**
   * How the frozen worker's activity attempt ended after the worker was resumed. Set only for the `freeze` crash times.
   */
  late?: 'resolved' | 'rejected'
  /** The longest time that a replacement worker took to start polling. It depends on the load of the machine. */
  outageMs: number
}

interface CrashedAttempt {
  pid: number
  activityType: string
  activityId: string
  attempt: number
}

/** Runs the workflow and injects the crash. Throws if the run ends without reaching the activity. */
export async function runWithCrash(options: CrashOptions): Promise<CrashResult> {
  const folder = await mkdtemp(join(tmpdir(), 'holdfast-crash-'))
  const run = new CrashRun(options, folder)
  try {
    return await run.execute()
  } catch (error) {
    throw new Error(
      `crash "${options.when}" at ${options.activity}: ${error instanceof Error ? error.message : String(error)}\n${await run.logs()}`,
      { cause: error },
    )
  } finally {
    await run.stop()
    await rm(folder, { recursive: true, force: true })
  }
}

class CrashRun {
  readonly #options: CrashOptions
  readonly #folder: string
  readonly #files: ReturnType<typeof markerFiles>
  readonly #deadline: number
  readonly #workers: { name: string; daemon: Daemon; startedAt: number }[] = []

  constructor(options: CrashOptions, folder: string) {
    this.#options = options
    this.#folder = folder
    this.#files = markerFiles(join(folder, 'crash'))
    this.#deadline = Date.now() + (options.timeoutMs ?? 120_000)
  }

  async execute(): Promise<CrashResult> {
    const first = await this.#startWorker('first', this.#plan)
    const handle = await this.#options.startWorkflow()
    const concurrentTask = this.#options.alongside?.(handle)
    concurrentTask?.catch(() => {})
    const ended = settle(handle.result())
    let hasEnded = false
    void ended.then(() => {
      hasEnded = true
    })
    if (this.#options.when !== 'never') await this.#crash(first, () => hasEnded)
    const outcome = await this.#wait('the run to end', async () => {
      const worker = this.#workers.at(-1)?.daemon
      if (worker && !hasEnded && !readProcessState(worker.pid)) throw unexpectedExitError(worker)
      return hasEnded ? ended : undefined
    })
    await concurrentTask
    await this.#options.beforeStop?.()
    const hit = this.#options.when === 'never' ? {} : { crashed: this.#record(this.#files.crashed) }
    const late = this.#frozen ? { late: this.#record(this.#files.late).outcome } : {}
    const outages = this.#workers.slice(1).map(({ daemon, startedAt }) => {
      const polling = statSync(getPollingFile(this.#files.crashed, daemon.pid), { throwIfNoEntry: false })
      return polling ? polling.mtimeMs - startedAt : 0
    })
    return { handle, outcome, mark: this.#files.crashed, ...hit, ...late, outageMs: Math.max(0, ...outages) }
  }

  get #frozen(): boolean {
    return this.#options.when.startsWith('freeze')
  }

  get #plan(): CrashPlan {
    const { activity, when } = this.#options
    return { activity, when, marker: this.#files.crashed }
  }

  async #waitForCrash(worker: Daemon, { marker }: CrashPlan, hasEnded: () => boolean): Promise<void> {
    await this.#wait('the worker to crash', () => {
      const alive = readProcessState(worker.pid) !== undefined
      const crashed = existsSync(marker) || hasEnded()
      if (!crashed && !alive) throw unexpectedExitError(worker)
      return crashed
    })
    if (!existsSync(marker)) throw new Error('the workflow ended without running this activity')
    await this.#wait('the worker to exit or freeze', () =>
      this.#frozen ? readProcessState(worker.pid) === 'T' : !readProcessState(worker.pid),
    )
  }

  async #crash(first: Daemon, hasEnded: () => boolean): Promise<void> {
    await this.#waitForCrash(first, this.#plan, hasEnded)
    const { secondKill } = this.#options
    if (secondKill) {
      const plan = { ...secondKill, marker: `${this.#files.crashed}-second` }
      await this.#waitForCrash(await this.#startWorker('second', plan), plan, hasEnded)
    }
    await this.#startWorker(secondKill ? 'third' : 'second', this.#plan)
    if (!this.#frozen) return
    const retried = () => this.#options.when !== 'freeze-late' && existsSync(this.#files.retried)
    await this.#wait(
      'the activity to be retried',
      async () => hasEnded() || retried() || (await this.#options.resumeWhen?.()),
    )
    process.kill(first.pid, 'SIGCONT')
    await this.#wait('the resumed activity to end', () => existsSync(this.#files.late))
  }

  /** Returns the last lines of each worker's log. */
  async logs(): Promise<string> {
    const tails = this.#workers.map(async ({ name }) => {
      const text = await readFile(join(this.#folder, `${name}.log`), 'utf8')
      return `--- ${name} worker\n${text.split('\n').slice(-15).join('\n')}`
    })
    return (await Promise.all(tails)).join('\n')
  }

  async stop(): Promise<void> {
    for (const { daemon } of this.#workers) {
      // A stopped process reacts only to SIGCONT and SIGKILL.
      if (readProcessState(daemon.pid) === 'T') process.kill(daemon.pid, 'SIGCONT')
      await daemon.stop({ graceMs: 15_000 })
    }
  }

  async #startWorker(name: string, plan: CrashPlan): Promise<Daemon> {
    const { workerEntry, workerArgs = [], env } = this.#options
    const preload = fileURLToPath(new URL('./preload.ts', import.meta.url))
    const command = {
      program: process.execPath,
      args: ['--import', preload, workerEntry, ...workerArgs],
      env: { ...env, [CRASH_ENV]: encodePlan(plan) },
    }
    const daemon = await startDaemon(command, { logFile: join(this.#folder, `${name}.log`) })
    this.#workers.push({ name, daemon, startedAt: Date.now() })
    return daemon
  }

  #wait<T>(label: string, check: () => T | undefined | false | Promise<T | undefined | false>): Promise<T> {
    return until(check, {
      timeoutMs: Math.max(1, this.#deadline - Date.now()),
      everyMs: 200,
      label,
      signal: this.#options.signal,
    })
  }

  #record(file: string): CrashedAttempt & { outcome?: 'resolved' | 'rejected' } {
    return JSON.parse(readFileSync(file, 'utf8')) as CrashedAttempt & { outcome?: 'resolved' | 'rejected' }
  }
}

/**
 * Creates the error for a worker that exited before or after its planned crash, so that the test fails without waiting
 * for its timeout.
 */
const unexpectedExitError = ({ pid }: Daemon) => new Error(`the worker ${pid} exited unexpectedly`)

/** Returns the process state from /proc (`T` means stopped), or undefined if the process has exited or is a zombie. */
function readProcessState(pid: number): string | undefined {
  try {
    const stat = readFileSync(`/proc/${pid}/stat`, 'utf8')
    const state = stat.slice(stat.lastIndexOf(')') + 2)[0]
    return state === 'Z' || state === 'X' ? undefined : state
  } catch {
    return undefined
  }
}
