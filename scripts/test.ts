/**
 * Runs a test suite: installs the programs that it needs, checks the sources, and runs vitest.
 *
 * `npm test` runs the fast suite, and `npm run test:slow` passes `--slow` for the `*.slow.test.ts` files. Other arguments go to
 * vitest: `npm run test:slow -- redis`. The last line is `N passed, N failed`. The exit code is 0 if a test passed and none failed.
 */
import { readdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError, messageOf } from '../src/core/errors.ts'
import { MARK_FOLDER_PREFIX } from '../src/process/circuit-breaker.ts'
import { launch, terminate } from '../src/process/launch.ts'
import { bundleWorkflows } from '../workers/workflow-bundle.ts'
import { TARBALL_DIR_VARIABLE } from './package/install.ts'
import { checkSources } from './testing/checks.ts'
import { openTestFolder, type TestFolder } from './testing/folder.ts'
import { runMarkerEnv, stopLeftovers } from './testing/leftovers.ts'
import { type TestCounts, readTestCounts } from './testing/report.ts'
import { ensureForFastTests, ensureForSlowTests } from './toolbox/ensure.ts'
import { ensureMoto } from './toolbox/moto.ts'
import { ensurePatroni } from './toolbox/patroni.ts'
import { TEMPLATES_VARIABLE } from './toolbox/postgres-template.ts'

const ROOT = join(import.meta.dirname, '..')
const SLOWEST = join(import.meta.dirname, 'testing', 'slowest.ts')

const stop = new AbortController()
for (const signal of ['SIGINT', 'SIGTERM', 'SIGHUP'] as const) process.on(signal, () => stop.abort())

const isSlow = process.argv[2] === '--slow'
const vitestArgs = process.argv.slice(isSlow ? 3 : 2)
// The slow files start more servers, so fewer of them saturate two cores.
const suiteArgs = isSlow ? ['--project=slow*', '--maxWorkers=5'] : ['--project=!slow*']

try {
  const startedAt = Date.now()
  say(isSlow ? 'slow test suite' : 'fast test suite (npm run test:slow runs the other tests)')
  await (isSlow ? ensureForSlowTests : ensureForFastTests)({ progress: say, signal: stop.signal })
  // Installed now, so that the download does not count against the timeout of a test.
  if (isSlow) await Promise.all([ensureMoto(), ensurePatroni()])
  if (!isSlow) say('checking types, style and imports')
  const checks = isSlow ? [] : await checkSources(ROOT, stop.signal)
  for (const { name, ok, output } of checks) say(`${ok ? 'ok  ' : 'FAIL'} ${name}${ok ? '' : `\n${output}`}`)
  const tests = await runTests([...suiteArgs, ...vitestArgs])
  for (const name of tests.skipped) say(`skipped: ${name}`)
  // Skipped tests fail the fast suite, unless there are arguments: a filter such as -t skips tests on purpose.
  const hasForbiddenSkips = !isSlow && vitestArgs.length === 0 && tests.skipped.length > 0
  if (hasForbiddenSkips) say('FAIL the fast suite must not skip tests')
  const failedChecks = checks.filter(({ ok }) => !ok).length
  const failed = tests.failed + failedChecks + Number(hasForbiddenSkips)
  say(`finished in ${Math.round((Date.now() - startedAt) / 1000)} s`)
  say(`${tests.passed + checks.length - failedChecks} passed, ${failed} failed`)
  process.exitCode = failed > 0 ? 1 : 0
} catch (error) {
  if (stop.signal.aborted) say('interrupted: all started processes were stopped')
  else say(`${messageOf(error)}${error instanceof HoldfastError ? `\nnext: ${error.next}` : ''}\n0 passed, 1 failed`)
  process.exitCode = stop.signal.aborted ? 130 : 1
}

/** Runs vitest with its own temporary directory. Files or processes that the tests leave behind count as one failure. */
async function runTests(args: readonly string[]): Promise<TestCounts> {
  const folder = await openTestFolder()
  try {
    // Bundle once here, to save several seconds in every test file and worker that needs the workflows.
    await writeFile(folder.workflows, await bundleWorkflows(stop.signal))
    const reporters = ['--reporter=default', '--reporter=json', `--outputFile.json=${folder.report}`, `--reporter=${SLOWEST}`]
    const exitCode = await runVitest(buildTestEnvironment(folder), [...reporters, ...args])
    // Give servers time to finish shutting down. After Ctrl-C, wait only briefly, because the interrupted tests never stopped their
    // servers.
    const leftovers = [
      ...(await stopLeftovers(folder.tests, stop.signal.aborted ? 500 : 10_000)),
      ...(await readdir(folder.tests))
        .filter((name) => !name.startsWith(MARK_FOLDER_PREFIX) && !name.startsWith('.holdfast-worker-'))
        .map((name) => `${name} was left in the temporary folder`),
    ]
    stop.signal.throwIfAborted()
    const counts = readTestCounts(folder.report, exitCode)
    if (leftovers.length === 0) return counts
    say(`FAIL the tests left files or processes behind\n${leftovers.join('\n')}`)
    return { ...counts, failed: counts.failed + 1 }
  } finally {
    await folder.remove()
  }
}

function buildTestEnvironment({ tests, workflows, compiled, templates, tarballs }: TestFolder): Record<string, string> {
  // The compile cache matters because each CLI command in a test is a new Node process that spends half of its time compiling.
  return {
    TMPDIR: tests,
    HOLDFAST_WORKFLOW_BUNDLE: workflows,
    NODE_COMPILE_CACHE: compiled,
    [TEMPLATES_VARIABLE]: templates,
    [TARBALL_DIR_VARIABLE]: tarballs,
    ...runMarkerEnv(tests),
  }
}

async function runVitest(env: Record<string, string>, args: readonly string[]): Promise<number | null> {
  stop.signal.throwIfAborted()
  const program = join(ROOT, 'node_modules', 'vitest', 'vitest.mjs')
  const launched = launch({ program: process.execPath, args: [program, 'run', ...args], cwd: ROOT, env }, ['ignore', 'inherit', 'inherit'])
  const end = () => void terminate(launched, { graceMs: 5_000 }).catch((error: unknown) => say(messageOf(error)))
  stop.signal.addEventListener('abort', end, { once: true })
  const { code } = await launched.exited
  stop.signal.removeEventListener('abort', end)
  return code
}

function say(line: string): void {
  process.stdout.write(`${line}\n`)
}
