/** Formats the closing lines of a test run. */
import type { TestFailure } from './results.ts'
import type { FinalResult } from './run-suites.ts'

/** CI systems often show only the end of a log. */
const VISIBLE_LINES = 40
const MAX_ERROR_LENGTH = 300

/**
 * Returns a `FAIL` line for each failure, a `FLAKY` line for each file that passed a rerun, and the totals. If these
 * exceed 40 lines, the first failure of each file comes last. The exit code is 0 if nothing failed.
 */
export function summarizeRun(results: readonly FinalResult[], seconds: number): { lines: string[]; exitCode: number } {
  const failuresByFile = results.map(({ file, failures }) =>
    failures.map((failure) => formatLine('FAIL', file, failure)),
  )
  const failures = failuresByFile.flat()
  const ending = [
    ...results.flatMap(({ file, flaky }) => (flaky ? [formatLine('FLAKY', file, flaky)] : [])),
    `finished in ${Math.round(seconds)} s`,
    `${results.reduce((sum, { passed }) => sum + passed, 0)} passed, ${failures.length} failed`,
  ]
  const firstOfEachLast = [
    ...failuresByFile.flatMap((lines) => lines.slice(1)),
    ...failuresByFile.flatMap((lines) => lines.slice(0, 1)),
  ]
  const lines = [
    ...results.flatMap(({ file, skipped }) => skipped.map((test) => `skipped: ${file} > ${test}`)),
    ...(failures.length + ending.length <= VISIBLE_LINES ? failures : firstOfEachLast),
    ...ending,
  ]
  return { lines, exitCode: failures.length > 0 ? 1 : 0 }
}

const formatLine = (label: string, file: string, { test, error }: TestFailure): string =>
  `${label} ${file} > ${test}: ${error.slice(0, MAX_ERROR_LENGTH)}`
