/**
 * Runs the tests: installs the programs that they need, checks the sources, and runs vitest.
 *
 * | first argument | runs |
 * | --- | --- |
 * | none | the static checks and the fast suite |
 * | `--slow` | the `*.slow.test.ts` files |
 * | `--all` | everything, or with `--shard N/M` the Nth of M parts |
 * | `--ci` | the static checks, the fast suite and a fixed list of slow files; then reruns the files that failed |
 *
 * Without `--all` and `--ci`, other arguments go to vitest: `npm run test:slow -- redis`. If they select files, only
 * the programs of those files are installed, and the static checks do not run. The last line is `N passed, N failed`.
 * The exit code is 0 if nothing failed.
 */
import { globSync } from 'node:fs'
import { join } from 'node:path'
import { parseCLI } from 'vitest/node'
import { HoldfastError, messageOf } from '../src/core/errors.ts'
import { bundleWorkflows } from '../workers/workflow-bundle.ts'
import { checkSources } from './testing/checks.ts'
import { CI_FILES, CI_PROGRAMS } from './testing/ci-files.ts'
import { firstLine } from './testing/results.ts'
import { type FinalResult, runSuites, type TestSuite } from './testing/run-suites.ts'
import { summarizeRun } from './testing/summary.ts'
import { listUsedPrograms } from './testing/used-programs.ts'
import { ensureForFastTests, ensureForSlowTests, ensureToolbox } from './toolbox/ensure.ts'
import { ensureAzurite } from './toolbox/azurite.ts'
import { ensureMoto } from './toolbox/moto.ts'
import { ensurePatroni } from './toolbox/patroni.ts'
import { PROGRAMS } from './toolbox/programs.ts'

const ROOT = join(import.meta.dirname, '..')
const FAST: TestSuite = { name: 'fast suite', options: ['--project=!slow*'], allowsSkips: false }
// The slow files start more servers, so fewer of them saturate two cores.
const SLOW: TestSuite = { name: 'slow suite', options: ['--project=slow*', '--maxWorkers=5'], allowsSkips: true }

const stop = new AbortController()
const { signal } = stop
for (const name of ['SIGINT', 'SIGTERM', 'SIGHUP'] as const) process.on(name, () => stop.abort())

const mode = (['slow', 'all', 'ci'] as const).find((name) => process.argv[2] === `--${name}`) ?? 'fast'
const vitestArgs = process.argv.slice(mode === 'fast' ? 2 : 3)
const startedAt = Date.now()
const results: FinalResult[] = []

try {
  const suites = selectSuites()
  const used = findUsedPrograms()
  await installPrograms(used)
  if (mode !== 'slow' && !used) results.push(...(await checkSources(ROOT, { say, signal })))
  const workflowBundle = used?.size === 0 ? '' : await bundleWorkflows(signal)
  const options = { root: ROOT, workflowBundle, output: 'inherit', signal, say } as const
  results.push(...(await runSuites(suites, { ...options, rerunsFailures: mode === 'ci' })))
} catch (error) {
  if (!signal.aborted) say(`${messageOf(error)}${error instanceof HoldfastError ? `\nnext: ${error.next}` : ''}`)
  addSetupFailure(messageOf(error))
}
const { lines, exitCode } = summarizeRun(results, (Date.now() - startedAt) / 1000)
say(signal.aborted ? 'interrupted: all started processes were stopped' : lines.join('\n'))
process.exitCode = signal.aborted ? 130 : exitCode

function selectSuites(): TestSuite[] {
  const isShard = mode === 'all' && /^--shard[ =]\d+\/\d+$/.test(vitestArgs.join(' '))
  if (vitestArgs.length > 0 && !isShard && (mode === 'all' || mode === 'ci')) {
    const allowed = mode === 'all' ? 'only a shard, such as --shard 1/3' : 'no arguments'
    throw new Error(`--${mode} takes ${allowed}. To select files, run npm test -- NAME or npm run test:slow -- NAME`)
  }
  if (mode === 'all') return [FAST, SLOW].map((suite) => ({ ...suite, options: [...suite.options, ...vitestArgs] }))
  if (mode === 'ci') return [FAST, { ...SLOW, name: 'slow files of CI', files: CI_FILES, allowsSkips: false }]
  const suite = mode === 'slow' ? SLOW : FAST
  // A filter such as -t skips tests on purpose.
  return [vitestArgs.length === 0 ? suite : { ...suite, options: [...suite.options, ...vitestArgs], allowsSkips: true }]
}

/** Returns the programs of the files that the arguments select, or undefined if they do not select by name. */
function findUsedPrograms(): Set<string> | undefined {
  // Like vitest, accept any part of a path in any case, with an optional line number.
  const parts = parseCLI(['vitest', 'run', ...vitestArgs]).filter.map((part) =>
    part.replace(/^\.\/|:\d+$/g, '').replace(`${ROOT}/`, ''),
  )
  if (parts.length === 0) return undefined
  const files = globSync('test/**/*.test.ts', { cwd: ROOT })
    .filter((file) => file.endsWith('.slow.test.ts') === (mode === 'slow'))
    .filter((file) => parts.some((part) => file.includes(part.toLowerCase())))
  return listUsedPrograms(ROOT, files)
}

/** Installs everything first, so that no download counts against the timeout of a test. */
async function installPrograms(used: Set<string> | undefined): Promise<void> {
  const options = { progress: say, signal, used }
  if (mode !== 'slow') await ensureForFastTests(options)
  if (mode === 'fast') return
  // Patroni, moto and Azurite install themselves when a selected file starts them.
  if (used) return void (await ensureForSlowTests(options))
  await ensurePatroni()
  if (mode === 'ci')
    return ensureToolbox({ ...options, only: PROGRAMS.filter(({ name }) => CI_PROGRAMS.includes(name)) })
  const problems = await ensureForSlowTests(options)
  await ensureMoto()
  await ensureAzurite()
  // A missing program skips its tests, so the run would not have tested everything.
  if (mode === 'all') for (const problem of problems) addSetupFailure(problem)
}

function addSetupFailure(message: string): void {
  results.push({
    file: 'scripts/test.ts',
    passed: 0,
    failures: [{ test: '(setup)', error: firstLine(message) }],
    skipped: [],
  })
}

function say(line: string): void {
  process.stdout.write(`${line}\n`)
}
