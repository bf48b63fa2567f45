/**
 * `npm run disasters`: builds docs/two-regions.md on separate hosts, lets disasters happen, and checks what Holdfast
 * promises.
 */
import { mkdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { parseArgs } from 'node:util'
import { formatSeconds } from '../../src/core/measurement.ts'
import { formatErrorChain } from '../error-chain.ts'
import { installHoldfast } from '../package/install.ts'
import { createCleanup } from '../quickstart/stack.ts'
import { createRandom } from '../rounds/random.ts'
import { ensureToolbox } from '../toolbox/ensure.ts'
import { createAccessibleTempDir } from '../toolbox/postgres.ts'
import { DISASTER_PROGRAMS } from '../toolbox/programs.ts'
import { type MeasurementName, type Measurements, summarize } from './measurements.ts'
import { runScenario, SCENARIOS } from './scenarios.ts'
import { readBlock, SINGLE_SERVERS, startTestBed } from './setup.ts'
import { PATRONI_CLUSTERS } from './patroni.ts'

const NAMES = Object.keys(SCENARIOS)
const USAGE = `npm run disasters [-- SCENARIO …] [--seed N [--count 30]] [--prefix FOLDER] [--keep]
Needs root. Without arguments, runs the drill of the guide and then every scenario.
  --seed    run a random sequence of scenarios
  --prefix  test the release that is unpacked in this folder, instead of building this checkout
  --keep    keep the logs; after a failure, also keep the hosts running until Ctrl-C
Scenarios: ${NAMES.join(', ')}
`
const started = Date.now()
const say = (line: string) =>
  void process.stdout.write(`${((Date.now() - started) / 1000).toFixed(0).padStart(5)} s  ${line}\n`)

const { values, positionals } = parseArgs({
  allowPositionals: true,
  options: {
    seed: { type: 'string' },
    count: { type: 'string', default: '30' },
    prefix: { type: 'string' },
    keep: { type: 'boolean', default: false },
    help: { type: 'boolean', default: false },
  },
})
const [seed, count] = [Number(values.seed ?? 0), Number(values.count)]
if (
  values.help ||
  !Number.isInteger(seed) ||
  !Number.isInteger(count) ||
  positionals.some((name) => !NAMES.includes(name))
) {
  process.stdout.write(USAGE)
  process.exit(values.help ? 0 : 2)
}

const random = createRandom(seed)
const usesPatroni = (name: string) => name.startsWith('patroni-')
const choices = positionals.length > 0 ? positionals : NAMES
// Each kind of disaster is equally likely. Otherwise most scenarios would be cuts of a planned switch.
const kinds = [...Map.groupBy(choices, (name) => name.replace(/^cut-at-.*/, '')).values()]
const pick = <T>(from: readonly T[]) => from[random(from.length)] as T
const sequence = values.seed === undefined ? choices : Array.from({ length: count }, () => pick(pick(kinds)))

const stopped = new Promise<string>((resolve) => {
  for (const signal of ['SIGINT', 'SIGTERM', 'SIGHUP'] as const)
    process.on(signal, () => resolve(`stopped by ${signal}`))
})
const cleanup = createCleanup()
const dir = await createAccessibleTempDir('holdfast-disasters-')
const measured: Measurements = {}
let passed = 0

function measure(name: MeasurementName, milliseconds: number): void {
  measured[name] = [...(measured[name] ?? []), milliseconds / 1000]
  say(`  ${name}: ${formatSeconds(milliseconds / 1000)}`)
}

async function runAll(): Promise<undefined> {
  await ensureToolbox({ only: DISASTER_PROGRAMS, progress: say })
  const prefix = values.prefix ?? join(dir, 'package')
  if (!values.prefix) {
    say('packing and installing Holdfast')
    cleanup.add(() => rm(prefix, { recursive: true, force: true }))
    await installHoldfast(prefix)
  }
  for (const [hasPatroni, names] of Map.groupBy(sequence, usesPatroni)) await runOnNewBed(prefix, hasPatroni, names)
}

async function runOnNewBed(prefix: string, hasPatroni: boolean, names: string[]): Promise<void> {
  const hosts = createCleanup()
  cleanup.add(hosts.end)
  const bedDir = join(dir, hasPatroni ? 'patroni' : 'servers')
  await mkdir(bedDir, { mode: 0o755 })
  const bed = await startTestBed(
    { dir: bedDir, prefix, layout: hasPatroni ? PATRONI_CLUSTERS : SINGLE_SERVERS, say },
    hosts,
  )
  if (positionals.length === 0 && !hasPatroni) {
    await bed.hosts.control.shell(readBlock('holdfast drill run'))
    say('the drill passed')
  }
  for (const name of names) {
    say(`scenario ${passed + 1} of ${sequence.length}: ${name}`)
    const lost = await runScenario(name, { bed, random, measure })
    say(`  passed; ${lost === 0 ? 'no commit was lost' : `${lost} lost commits were reported and exported`}`)
    passed += 1
  }
  await hosts.end()
}

const failure = await Promise.race([stopped, runAll().catch(formatErrorChain)])
if (failure) say(`FAILED: ${failure}`)
if (failure || values.keep) say(`the logs are in ${dir}`)
if (failure && values.keep) await stopped
await cleanup.end()
if (!failure && !values.keep) await rm(dir, { recursive: true, force: true })
const { table, areGoalsMet } = summarize(measured)
process.stdout.write(`\n${table}\n\n`)
say(`${passed} of ${sequence.length} scenarios passed${values.seed === undefined ? '' : `, with --seed ${seed}`}`)
// Exit explicitly, because an interrupted scenario may still be waiting.
process.exit(failure ? 1 : areGoalsMet ? 0 : 3)
