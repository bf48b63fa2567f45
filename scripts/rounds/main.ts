/**
 * `npm run rounds`: fails over and back repeatedly, under load and with backups running. Checks the guarantees after
 * each round, and compares the outage of a planned switch with a script's.
 */
import { writeFile } from 'node:fs/promises'
import { parseArgs } from 'node:util'
import { formatErrorChain } from '../error-chain.ts'
import { type Cleanup, createCleanup } from '../quickstart/stack.ts'
import { createRandom } from './random.ts'
import { type RoundReport, runRound } from './round.ts'
import { type RoundsSession, startRoundsSession } from './setup.ts'
import { runStreamedRound, type StreamedSwitch } from './streamed-round.ts'
import { compareOutages, formatRound, formatSummary } from './summary.ts'

const USAGE =
  'npm run rounds [-- --archive pgbackrest|stream] [--rounds 20] [--seed N] [--scale 1] [--pause 10] [--json FILE]'
const started = Date.now()
const say = (line: string) =>
  void process.stdout.write(`${((Date.now() - started) / 1000).toFixed(0).padStart(5)} s  ${line}\n`)

// Exit explicitly. A client that is disconnected during a retry would delay the exit.
process.exit(await main())

async function main(): Promise<number> {
  const { values } = parseArgs({
    options: {
      archive: { type: 'string', default: 'pgbackrest' },
      rounds: { type: 'string', default: '20' },
      seed: { type: 'string', default: String(started % 1e6) },
      scale: { type: 'string', default: '1' },
      // Milliseconds between two writes of a client.
      pause: { type: 'string', default: '10' },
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
  const { archive } = values
  const areCounts = [rounds, seed, scale, pauseMs].every((number) => Number.isInteger(number) && number >= 0)
  if (values.help || !areCounts || (archive !== 'pgbackrest' && archive !== 'stream')) {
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
  const streamed: StreamedSwitch[][] = []
  let failure: string | undefined
  say(`${rounds} rounds, seed ${seed}`)
  try {
    const run = { archive, rounds, seed, scale, pauseMs, cleanup, signal: abort.signal, reports, streamed } as const
    await Promise.race([stopped, runRounds(run)])
  } catch (error) {
    failure = formatErrorChain(error)
    say(`round ${reports.length + streamed.length + 1}: ${failure}`)
  }
  await cleanup.end()
  const results = { seed, rounds: reports, streamed, comparison: compareOutages(reports), broken: failure }
  if (values.json) await writeFile(values.json, `${JSON.stringify(results, null, 2)}\n`)
  if (reports.length > 0) process.stdout.write(`\n${formatSummary(seed, reports)}\n\n`)
  const passed = reports.length + streamed.length
  say(failure ? `${passed} of ${rounds} rounds passed; to reproduce: --seed ${seed}` : 'all rounds passed')
  return failure ? 1 : 0
}

interface RoundsRun {
  archive: RoundsSession['archive']
  rounds: number
  seed: number
  scale: number
  pauseMs: number
  cleanup: Cleanup
  signal: AbortSignal
  /** They receive the result of each successful round, with pgBackRest and with streamed WAL. */
  reports: RoundReport[]
  streamed: StreamedSwitch[][]
}

async function runRounds(run: RoundsRun): Promise<void> {
  const { archive, rounds, seed, scale, pauseMs, cleanup, signal, reports, streamed } = run
  const session = await startRoundsSession({ say, signal, scale, archive }, cleanup)
  const random = createRandom(seed)
  for (let round = 1; round <= rounds; round++) {
    signal.throwIfAborted()
    if (archive === 'stream') streamed.push(await runStreamedRound(session, { round, random, pauseMs }))
    else {
      const report = await runRound(session, { round, random, pauseMs })
      reports.push(report)
      say(formatRound(report))
    }
  }
}
