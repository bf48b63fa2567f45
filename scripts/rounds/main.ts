/** `npm run rounds`: fails over and back repeatedly, under load and with backups running, and checks the guarantees after each round. */
import { writeFile } from 'node:fs/promises'
import { parseArgs } from 'node:util'
import { registerSearchAttributes } from '../../src/temporal/search-attributes.ts'
import { formatErrorChain } from '../error-chain.ts'
import { prepareLoad } from '../quickstart/load.ts'
import { emptyReport } from '../quickstart/report.ts'
import type { QuickstartSession } from '../quickstart/session.ts'
import { createCleanup, startStack } from '../quickstart/stack.ts'
import { fillDatabase } from '../quickstart/steps-backup.ts'
import { ensureToolbox } from '../toolbox/ensure.ts'
import { QUICKSTART_PROGRAMS } from '../toolbox/programs.ts'
import { createRandom } from './random.ts'
import type { RoundReport } from './guarantees.ts'
import { runRound } from './round.ts'
import { addBallast, addSlowSources } from './slow-backups.ts'

const USAGE = 'npm run rounds [-- --rounds 20] [--seed N] [--scale 5] [--pause MS] [--json FILE]'
const started = Date.now()
const say = (line: string) => void process.stdout.write(`${((Date.now() - started) / 1000).toFixed(0).padStart(5)} s  ${line}\n`)

// Exit explicitly. A client that is disconnected during a retry would delay the exit.
process.exit(await main())

async function main(): Promise<number> {
  const { values } = parseArgs({
    options: {
      rounds: { type: 'string', default: '20' },
      seed: { type: 'string', default: String(started % 1e6) },
      scale: { type: 'string', default: '5' },
      // Milliseconds between two writes of a client.
      pause: { type: 'string', default: '0' },
      json: { type: 'string' },
      help: { type: 'boolean', default: false },
    },
  })
  const [rounds, seed, scale, pauseMs] = [values.rounds, values.seed, values.scale, values.pause].map(Number) as [
    number,
    number,
    number,
    number,
  ]
  if (values.help || ![rounds, seed, scale, pauseMs].every((number) => Number.isInteger(number) && number >= 0)) {
    process.stdout.write(`${USAGE}\n`)
    return values.help ? 0 : 2
  }
  const abort = new AbortController()
  const stopped = new Promise<never>((_, reject) => {
    for (const signal of ['SIGINT', 'SIGTERM', 'SIGHUP'] as const)
      process.on(signal, () => {
        abort.abort(new Error(`stopped by ${signal}`))
        reject(abort.signal.reason)
      })
  })
  stopped.catch(() => {})
  const cleanup = createCleanup()
  const reports: RoundReport[] = []
  let failure: string | undefined
  say(`${rounds} rounds, seed ${seed}`)
  try {
    await Promise.race([stopped, runRounds({ rounds, seed, scale, pauseMs, cleanup, signal: abort.signal, reports })])
  } catch (error) {
    failure = formatErrorChain(error)
    say(`round ${reports.length + 1}: ${failure}`)
  }
  await cleanup.end()
  if (values.json) await writeFile(values.json, `${JSON.stringify({ seed, rounds: reports, broken: failure }, null, 2)}\n`)
  say(failure ? `${reports.length} of ${rounds} rounds passed; to reproduce: --seed ${seed}` : 'all rounds passed')
  return failure ? 1 : 0
}

interface RoundsRun {
  rounds: number
  seed: number
  scale: number
  pauseMs: number
  cleanup: ReturnType<typeof createCleanup>
  signal: AbortSignal
  /** Receives the report of each successful round. */
  reports: RoundReport[]
}

async function runRounds({ rounds, seed, scale, pauseMs, cleanup, signal, reports }: RoundsRun): Promise<void> {
  await ensureToolbox({ only: QUICKSTART_PROGRAMS, progress: say, signal })
  const stack = await startStack(say, cleanup, signal, { adjust: addSlowSources })
  const { primary, standby } = stack.pair
  const session: QuickstartSession = { stack, report: emptyReport(), say, signal, scale, writerLog: '', primary, standby }
  await registerSearchAttributes(stack.client)
  await fillDatabase(session)
  await addBallast(session)
  await prepareLoad(session)
  const random = createRandom(seed)
  while (reports.length < rounds) {
    signal.throwIfAborted()
    const report = await runRound(session, { round: reports.length + 1, random, pauseMs })
    reports.push(report)
    say(formatRound(report))
  }
}

function formatRound(report: RoundReport): string {
  const { round, failureMode, rtoSeconds, acknowledged, lost, reportedLost, failbackMethod, failbackSeconds, backup } = report
  const failoverSummary = `round ${round}: ${failureMode}, RTO ${rtoSeconds.toFixed(1)} s, lost ${lost} of ${acknowledged} acknowledged writes (reported ${reportedLost})`
  return `${failoverSummary}; failback by ${failbackMethod} in ${failbackSeconds.toFixed(0)} s; ${backup} verified`
}
