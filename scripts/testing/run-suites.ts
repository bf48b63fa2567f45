/** Runs test suites one after the other, and optionally reruns the files that failed. */
import type { FileResult, TestFailure } from './results.ts'
import { runVitest, type VitestOptions, type VitestRun } from './run-vitest.ts'

/** If more files fail, the change is at fault and not a flaky test, so no file is rerun. */
const MAX_RERUN_FILES = 4
const MAX_ATTEMPTS = 3

export interface TestSuite {
  name: string
  /** The vitest options that select the suite's projects. */
  options: readonly string[]
  /** Runs only these files, relative to the root. Each must exist. */
  files?: readonly string[]
  /** If false, a skipped test is a failure. */
  allowsSkips: boolean
}

export interface RunSuitesOptions extends VitestOptions {
  rerunsFailures: boolean
  say(line: string): void
}

/** The result of a test file, of a static check, or of a suite's failures that belong to no file. */
export interface FinalResult extends FileResult {
  /** The first failure of a file that passed a rerun. */
  flaky?: TestFailure
}

/** Runs the suites, and returns the result of each file's last attempt. */
export async function runSuites(suites: readonly TestSuite[], options: RunSuitesOptions): Promise<FinalResult[]> {
  const runs = await Array.fromAsync(suites, async (suite) => {
    options.say(`running the ${suite.name}`)
    return { suite, ...(await runSuite(suite, options)) }
  })
  const failedCount = runs.flatMap(({ files }) => files).filter(hasFailed).length
  const shouldRerun = options.rerunsFailures && failedCount <= MAX_RERUN_FILES
  if (options.rerunsFailures && !shouldRerun)
    options.say(`no file is rerun, because more than ${MAX_RERUN_FILES} files failed`)

  const results: FinalResult[] = []
  for (const { suite, files, errors, leftovers } of runs) {
    // A failed test often skips its cleanup, so the reruns decide about leftovers.
    const isRerun = shouldRerun && files.some(hasFailed)
    results.push({
      file: suite.name,
      passed: 0,
      failures: [...errors, ...describeLeftovers(isRerun ? [] : leftovers)],
      skipped: [],
    })
    for (const result of files)
      results.push(isRerun && hasFailed(result) ? await rerunFile(suite, result, options) : result)
  }
  return results
}

const hasFailed = ({ failures }: FileResult): boolean => failures.length > 0

async function runSuite(suite: TestSuite, options: RunSuitesOptions): Promise<VitestRun> {
  const { files, errors, leftovers } = await runVitest([...suite.options, ...(suite.files ?? [])], options)
  for (const leftover of leftovers) options.say(leftover)
  const missing = (suite.files ?? []).filter((listed) => !files.some(({ file }) => file === listed))
  return {
    files: suite.allowsSkips ? files : files.map(failSkippedTests),
    errors: [
      ...errors,
      ...missing.map((file) => ({ test: file, error: 'this file is listed, but is missing or did not run' })),
    ],
    leftovers,
  }
}

/** A failed hook skips the tests after it. Those are not reported, because the file has failed already. */
function failSkippedTests(result: FileResult): FileResult {
  const skips = result.skipped.map((test) => ({ test, error: 'skipped, but this suite must run every test' }))
  return { ...result, failures: hasFailed(result) ? result.failures : skips, skipped: [] }
}

async function rerunFile(suite: TestSuite, first: FileResult, options: RunSuitesOptions): Promise<FinalResult> {
  const { file } = first
  for (let attempt = 2; ; attempt++) {
    options.say(`running ${file} again: attempt ${attempt} of ${MAX_ATTEMPTS}`)
    const { files, errors, leftovers } = await runSuite({ ...suite, files: [file] }, options)
    const rerun = files.find((result) => result.file === file) ?? first
    const result = { ...rerun, failures: [...rerun.failures, ...errors, ...describeLeftovers(leftovers)] }
    if (!hasFailed(result)) return { ...result, flaky: first.failures[0] }
    if (attempt === MAX_ATTEMPTS) return result
  }
}

function describeLeftovers([first, ...others]: readonly string[]): TestFailure[] {
  if (first === undefined) return []
  return [{ test: '(leftovers)', error: others.length > 0 ? `${first}, and ${others.length} more` : first }]
}
