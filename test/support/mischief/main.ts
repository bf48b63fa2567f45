/**
 * `npm run mischief`: a model-based test that searches for a backup that is green and wrong, or for a recovery that
 * restores too little. docs/testing.md describes it.
 */
import { readFile } from 'node:fs/promises'
import { parseArgs } from 'node:util'
import fc from 'fast-check'
import { messageOf } from '../../../src/core/errors.ts'
import { CLUSTER, type CommandResult, createInstallation, SOURCES } from './installation.ts'
import { Oracle } from './oracle.ts'
import { fillSources, stepArbitrary, toCommand } from './steps.ts'
import { openDay } from './worst-day/day.ts'
import { takeStep, worstDayStepArbitrary } from './worst-day/steps.ts'

const USAGE = 'npm run mischief -- [--worst-day] [--seed N] [--minutes M] [--replay FILE] [--verbose]'
/** More than any machine completes. */
const STEPS_PER_MINUTE = 1_000

const { values } = parseArgs({
  options: {
    seed: { type: 'string', default: String(Date.now() % 1_000_000) },
    minutes: { type: 'string', default: '10' },
    replay: { type: 'string' },
    'worst-day': { type: 'boolean' },
    verbose: { type: 'boolean' },
    help: { type: 'boolean' },
  },
})
const [seed, minutes] = [Number(values.seed), Number(values.minutes)]
const startedAt = Date.now()
const say = (line: string) =>
  void process.stdout.write(`${((Date.now() - startedAt) / 1000).toFixed(0).padStart(5)} s  ${line}\n`)

if (values.help || !Number.isInteger(seed) || !(minutes > 0) || process.getuid?.() !== 0) {
  process.stdout.write(`${USAGE}\nIt needs root, to mount the disks that it fills.\n`)
  process.exit(values.help ? 0 : 2)
}

/** Returns the steps of the file to replay, or else random ones. */
async function readSteps<T>(arbitrary: fc.Arbitrary<T>): Promise<T[]> {
  if (!values.replay) return fc.sample(arbitrary, { seed, numRuns: Math.ceil(minutes * STEPS_PER_MINUTE) })
  return (await readFile(values.replay, 'utf8')).match(/^\{"action".*/gm)?.map((line) => JSON.parse(line)) ?? []
}

let deadline = values.replay ? Number.POSITIVE_INFINITY : startedAt + minutes * 60_000
for (const signal of ['SIGINT', 'SIGTERM'] as const)
  process.on(signal, () => {
    deadline = 0
  })

const oracle = new Oracle()
const done: object[] = []
const cleanups: (() => unknown)[] = []

function onCommand(args: string[], result: CommandResult): void {
  const { error, value } = result
  if (values.verbose && args[0] !== 'status' && args[1] !== 'list')
    say(
      `     ${args.join(' ')}: ${error ? `${error.code}: ${error.message}` : [value['outcome'], value['id'], JSON.stringify(value['warnings'])].join(' ')}`,
    )
  oracle.observe(args, result)
}

const onStart = (step: object) => say(`${String(done.push(step)).padStart(4)} ${Object.values(step).join(' ')}`)

/** Searches for a backup that is green and wrong. */
async function searchFalseGreens(): Promise<void> {
  oracle.installation = await createInstallation(onCommand, cleanups)
  await fillSources(oracle)
  await oracle.installation.start()
  await oracle.installation.command('apply')
  for (const source of [...SOURCES, CLUSTER]) {
    const { isDone, text } = await oracle.installation.command('backup', source, '--verify', 'full')
    if (!isDone) throw new Error(`The first backup of ${source} failed: ${text}`)
  }
  oracle.markMoment()
  await oracle.check()
  const commands = (await readSteps(stepArbitrary)).map((step) => toCommand(step, onStart, () => Date.now() < deadline))
  await fc.asyncModelRun(() => ({ model: oracle, real: undefined }), commands)
  say(
    `${done.length} steps and ${oracle.comparisons} compared restores with up to ${oracle.longestChain} parents, without a failure`,
  )
}

/** Searches for a recovery that restores less than the repositories have. */
async function searchWorstDay(): Promise<void> {
  const day = await openDay(cleanups, (line) => values.verbose && say(`     ${line}`))
  for (const step of await readSteps(worstDayStepArbitrary)) {
    if (Date.now() >= deadline) break
    onStart(step)
    await takeStep(day, step)
  }
  say(`${done.length} steps and ${day.comparisons} compared databases, without a failure`)
}

try {
  say(values.replay ? `replaying ${values.replay}` : `seed ${seed}, for ${minutes} minutes`)
  await (values['worst-day'] ? searchWorstDay() : searchFalseGreens())
} catch (error) {
  process.exitCode = 1
  say(`FAILED in step ${done.length}: ${messageOf(error)}`)
  const lines = done.map((step) => JSON.stringify(step))
  process.stdout.write(
    `To replay these steps, save them, and run: npm run mischief -- ${values['worst-day'] ? '--worst-day ' : ''}--replay FILE --verbose\n${lines.join('\n')}\n`,
  )
} finally {
  for (const cleanUp of cleanups.toReversed()) await cleanUp()
}
