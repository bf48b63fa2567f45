/** `npm run quickstart`: demonstrates how a real database recovers from an operator mistake and from a crash. */
import { writeFile } from 'node:fs/promises'
import { parseArgs } from 'node:util'
import { messageOf } from '../../src/core/errors.ts'
import { shareCompileCache } from '../compile-cache.ts'
import { formatErrorChain } from '../error-chain.ts'
import { ensureToolbox } from '../toolbox/ensure.ts'
import { QUICKSTART_PROGRAMS } from '../toolbox/programs.ts'
import { logTail, type PostgresVersion, createAccessibleTempDir } from '../toolbox/postgres.ts'
import { findLeftovers, readPostmasterPids } from './leftovers.ts'
import { createSignInToken, startPage } from './page.ts'
import { postponeNightlySchedules } from './config-text.ts'
import { emptyReport, findUnmetExpectations, formatSteps } from './report.ts'
import type { QuickstartSession } from './session.ts'
import { createCleanup, type Stack, startStack } from './stack.ts'
import {
  applySchedules,
  backupSources,
  loadData,
  recoverFromMistake,
  undoTransaction,
  verifyBackups,
} from './steps-backup.ts'
import { failBack } from './steps-failback.ts'
import { crashAndFailOver } from './steps-failover.ts'
import { finishRehearsal, startRehearsal } from './steps-rehearsal.ts'
import { exerciseSampleSources, restoreInPlace, skipPages } from './steps-sources.ts'
import { SAMPLES } from '../sources/samples.ts'

const USAGE =
  'npm run quickstart [-- --all] [--[no-]keep] [--until N] [--scale N] [--json FILE] [--postgres VERSION] [--in-place] [--pages]'
const started = Date.now()
const say = (line: string) =>
  void process.stdout.write(`${((Date.now() - started) / 1000).toFixed(0).padStart(4)} s  ${line}\n`)

const STEPS: { name: string; act: (session: QuickstartSession) => Promise<string> }[] = [
  { name: 'load', act: loadData },
  { name: 'apply', act: applySchedules },
  { name: 'backup', act: backupSources },
  { name: 'verifyRestore', act: verifyBackups },
  { name: 'pointInTimeRecovery', act: recoverFromMistake },
  { name: 'undo', act: undoTransaction },
  { name: 'rehearsal', act: finishRehearsal },
  { name: 'failover', act: crashAndFailOver },
  { name: 'failback', act: failBack },
]

shareCompileCache()

// Exit explicitly. A client that is disconnected during a retry would delay the exit or throw an uncaught error.
process.exit(await main())

async function main(): Promise<number> {
  const { values } = parseArgs({
    allowNegative: true,
    options: {
      all: { type: 'boolean', default: false },
      // Interactive users want to open the page at the end, whereas scripts need the process to exit.
      keep: { type: 'boolean', default: process.stdin.isTTY === true && process.stdout.isTTY === true },
      until: { type: 'string', default: '99' },
      scale: { type: 'string', default: '5' },
      json: { type: 'string' },
      // A PostgreSQL version other than the system's. The toolbox must have installed it already.
      postgres: { type: 'string' },
      'in-place': { type: 'boolean', default: false },
      pages: { type: 'boolean', default: false },
      help: { type: 'boolean', default: false },
    },
  })
  const last = Number(values.until)
  const scale = Number(values.scale)
  if (values.help || !Number.isInteger(last) || last < 1 || !Number.isInteger(scale) || scale < 1) {
    process.stdout.write(`${USAGE}\n`)
    return values.help ? 0 : 2
  }
  const abort = new AbortController()
  const cleanup = createCleanup()
  const interrupted = new Promise<never>((_, reject) => {
    for (const signal of ['SIGINT', 'SIGTERM', 'SIGHUP'] as const) {
      process.on(signal, () => {
        abort.abort(new Error(`stopped by ${signal}`))
        reject(abort.signal.reason)
      })
    }
  })
  interrupted.catch(() => {})
  const report = emptyReport()
  const dir = await createAccessibleTempDir('holdfast-quickstart-')
  let starting: Promise<unknown> = Promise.resolve()
  let announcePage: (() => Promise<void>) | undefined
  const allSteps = runSteps({
    report,
    cleanup,
    signal: abort.signal,
    dir,
    last,
    scale,
    all: values.all,
    inPlace: values['in-place'],
    pages: values.pages,
    version: values.postgres === undefined ? undefined : (Number(values.postgres) as PostgresVersion),
    onStart: (start) => {
      starting = start
    },
    onPage: (stack, url) => {
      announcePage = async () => {
        // If the steps ended before a failover, the readiness of the group is unknown until its scheduled check.
        for (const group of Object.keys(stack.config.failoverGroups)) {
          const run = { taskQueue: 'holdfast', workflowId: `evaluateReadiness/${group}/quickstart`, args: [{ group }] }
          await stack.client.workflow.start('evaluateReadiness', run)
        }
        say(`To back up, restore and fail over on the page, sign in with this token: ${await createSignInToken(stack)}`)
        say(`The servers keep running until you press Ctrl-C. Open the status page at ${url}`)
      }
    },
  })
  allSteps.catch(() => {})
  let wasKeptRunning = false
  try {
    await Promise.race([allSteps, interrupted])
    if (values.keep && !abort.signal.aborted) {
      wasKeptRunning = true
      await announcePage?.()
      await interrupted.catch(() => {})
    }
  } catch (error) {
    say(messageOf(error))
    if (report.steps.every((step) => step.ok))
      report.steps.push({ name: 'run', ok: false, seconds: 0, detail: messageOf(error) })
  }
  say('stopping')
  // Wait for a start that is still in progress, so that no server comes up after the cleanup.
  await Promise.allSettled([starting])
  const servers = await readPostmasterPids(dir)
  await cleanup.end()
  const leftovers = await findLeftovers(dir, servers)
  report.steps.push({
    name: 'clean',
    ok: leftovers.length === 0,
    seconds: 0,
    detail: leftovers.length === 0 ? 'no leftovers' : leftovers.join('; '),
  })
  const failures = findUnmetExpectations(report)
  report.ok = failures.length === 0
  process.stdout.write(
    `\n${formatSteps(report.steps)}\n\n${report.ok ? `Everything passed.${values.keep ? '' : ' To keep the servers running afterwards: npm run quickstart -- --keep'}` : `Failed:\n- ${failures.join('\n- ')}`}\n`,
  )
  if (values.json) await writeFile(values.json, `${JSON.stringify(report, null, 2)}\n`)
  return abort.signal.aborted && !wasKeptRunning ? 130 : report.ok ? 0 : 1
}

interface QuickstartRun {
  report: QuickstartSession['report']
  cleanup: ReturnType<typeof createCleanup>
  signal: AbortSignal
  dir: string
  last: number
  scale: number
  /**
   * If true, also backs up and restores a sample of every other source type (Redis, NATS and so on) that can be
   * installed.
   */
  all: boolean
  /** If true, adds a final step that restores the database in place. */
  inPlace: boolean
  pages: boolean
  version: PostgresVersion | undefined
  onStart(start: Promise<unknown>): void
  onPage(stack: Stack, url: string): void
}

async function runSteps({
  report,
  cleanup,
  signal,
  dir,
  last,
  scale,
  all,
  inPlace,
  pages,
  version,
  onStart,
  onPage,
}: QuickstartRun): Promise<void> {
  const timed = async (name: string, act: () => Promise<string>): Promise<void> => {
    signal.throwIfAborted()
    const from = Date.now()
    const row = { name, ok: false, seconds: 0, detail: '' }
    try {
      row.detail = await act()
      row.ok = true
    } catch (error) {
      row.detail = formatErrorChain(error)
      throw error
    } finally {
      row.seconds = (Date.now() - from) / 1000
      report.steps.push(row)
      say(`${row.ok ? '✔' : '✘'} ${name}: ${row.detail}`)
    }
  }
  let session: QuickstartSession | undefined
  const start = timed('start', async () => {
    await ensureToolbox({ ...(!all && { only: QUICKSTART_PROGRAMS }), progress: say, signal })
    const stack = await startStack(say, cleanup, signal, {
      dir,
      version,
      samples: all ? Object.entries(SAMPLES) : [],
      // Without bundles, each backup and restore sends a request for each of more than a thousand small files.
      pgbackrestSettings: { 'repo1-bundle': 'y' },
      adjust(config) {
        postponeNightlySchedules(config)
        config.sources['shop-logical'] = { ...config.sources['shop-logical'], walSource: 'shop' }
      },
    })
    session = {
      stack,
      report,
      say,
      signal,
      scale,
      writerLog: `${stack.dir}/writer.log`,
      primary: stack.pair.primary,
      standby: stack.pair.standby,
    }
    const url = await startPage(stack)
    session.pageUrl = url
    onPage(stack, url)
    return `status page at ${url}; Temporal UI at ${stack.temporal.uiUrl}`
  })
  onStart(start)
  await start
  const steps = [
    ...STEPS,
    ...(all ? [{ name: 'sources', act: exerciseSampleSources }] : []),
    ...(pages ? [{ name: 'pages', act: skipPages }] : []),
    ...(inPlace ? [{ name: 'restore', act: restoreInPlace }] : []),
  ]
  for (const [index, step] of steps.entries()) {
    if (!session || index + 2 > last) return
    const activeSession = session
    const workerFailure = activeSession.stack.workerEnded.then(async (code) => {
      throw new Error(`the worker exited with ${code}: ${await logTail(`${activeSession.stack.dir}/worker.log`)}`)
    })
    workerFailure.catch(() => {})
    await timed(step.name, () => Promise.race([step.act(activeSession), workerFailure]))
    if (step.act === backupSources && steps.slice(0, last - 1).some(({ act }) => act === finishRehearsal))
      void startRehearsal(activeSession)
  }
}
