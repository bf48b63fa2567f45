/** Runs vitest once, in a new process with its own temporary folder. */
import { readdir, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { MARK_FOLDER_PREFIX } from '../../src/util/network/circuit-breaker.ts'
import { launch, terminate } from '../../src/util/process/launch.ts'
import { TARBALL_DIR_VARIABLE } from '../package/install.ts'
import { TEMPLATES_VARIABLE } from '../toolbox/postgres-template.ts'
import { openTestFolder, type TestFolder } from './folder.ts'
import { runMarkerEnv, stopLeftovers } from './leftovers.ts'
import { RESULTS_VARIABLE, type TestResults } from './results.ts'

const VITEST = join(import.meta.dirname, '../../node_modules/vitest/vitest.mjs')
const REPORTERS = ['default', join(import.meta.dirname, 'results.ts'), join(import.meta.dirname, 'slowest.ts')]

export interface VitestOptions {
  /** The folder that has the vitest configuration. */
  root: string
  /**
   * The code of the workflow bundle. Sharing it saves several seconds in every test file and worker that needs the
   * workflows.
   */
  workflowBundle: string
  /** Whether vitest prints to this process's output. */
  output: 'inherit' | 'ignore'
  signal: AbortSignal
}

export interface VitestRun extends TestResults {
  /** One message for each process or file that the tests left behind. */
  leftovers: string[]
}

/**
 * Runs `vitest run` with `args`, then stops and removes everything that the tests left behind. The result has a failure
 * if vitest failed for any reason, or if no test passed.
 *
 * @throws The signal's reason if the run was aborted.
 */
export async function runVitest(args: readonly string[], options: VitestOptions): Promise<VitestRun> {
  const { signal } = options
  const folder = await openTestFolder()
  try {
    await writeFile(folder.workflows, options.workflowBundle)
    const exitCode = await runProcess(args, buildTestEnvironment(folder), options)
    // Give servers time to finish shutting down. After Ctrl-C, wait only briefly, because the interrupted tests never
    // stopped their servers.
    const leftovers = [
      ...(await stopLeftovers(folder.tests, signal.aborted ? 500 : 10_000)),
      ...(await readdir(folder.tests))
        .filter((name) => !name.startsWith(MARK_FOLDER_PREFIX) && !name.startsWith('.holdfast-worker-'))
        .map((name) => `${name} was left in the temporary folder`),
    ]
    signal.throwIfAborted()
    return { ...(await readResults(folder.report, exitCode)), leftovers }
  } finally {
    await folder.remove()
  }
}

async function readResults(path: string, exitCode: number | null): Promise<TestResults> {
  const { files, errors }: TestResults = JSON.parse(
    await readFile(path, 'utf8').catch(() => '{ "files": [], "errors": [] }'),
  )
  const hasFailure = errors.length > 0 || files.some(({ failures }) => failures.length > 0)
  const passed = files.reduce((sum, file) => sum + file.passed, 0)
  if (hasFailure || (exitCode === 0 && passed > 0)) return { files, errors }
  return { files, errors: [{ test: '(vitest)', error: `${passed} tests passed, and the exit code was ${exitCode}` }] }
}

function buildTestEnvironment({
  tests,
  report,
  workflows,
  compiled,
  templates,
  tarballs,
}: TestFolder): Record<string, string> {
  // The compile cache matters because each CLI command in a test is a new Node process that spends half of its time
  // compiling.
  return {
    TMPDIR: tests,
    HOLDFAST_WORKFLOW_BUNDLE: workflows,
    NODE_COMPILE_CACHE: compiled,
    [RESULTS_VARIABLE]: report,
    [TEMPLATES_VARIABLE]: templates,
    [TARBALL_DIR_VARIABLE]: tarballs,
    ...runMarkerEnv(tests),
  }
}

async function runProcess(
  args: readonly string[],
  env: Record<string, string>,
  options: VitestOptions,
): Promise<number | null> {
  const { root, output, signal } = options
  signal.throwIfAborted()
  const allArgs = [VITEST, 'run', ...REPORTERS.map((reporter) => `--reporter=${reporter}`), ...args]
  const launched = launch({ program: process.execPath, args: allArgs, cwd: root, env }, ['ignore', output, output])
  const { promise: terminationFailed, reject } = Promise.withResolvers<never>()
  const end = () => void terminate(launched, { graceMs: 5_000 }).catch(reject)
  signal.addEventListener('abort', end, { once: true })
  const { code } = await Promise.race([launched.exited, terminationFailed]).finally(() =>
    signal.removeEventListener('abort', end),
  )
  return code
}
