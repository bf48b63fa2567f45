/** Reads the output of vitest's JSON reporter. */
import { readFileSync } from 'node:fs'

interface VitestReport {
  numPassedTests: number
  numFailedTests: number
  testResults: { name: string; status: string; assertionResults: { fullName: string; status: string }[] }[]
}

export interface TestCounts {
  passed: number
  failed: number
  /** Full names of the skipped tests. */
  skipped: string[]
}

/**
 * Returns the test counts from a vitest JSON report. Reports at least one failure if the report is missing, no test passed, or vitest's
 * `exitCode` is not zero.
 */
export function readTestCounts(file: string, exitCode: number | null): TestCounts {
  const report = readReport(file)
  if (!report) return { passed: 0, failed: 1, skipped: [] }
  // A file that fails to load or to set up counts as a failure, although it has no failed test.
  const broken = report.testResults.filter(
    (result) => result.status === 'failed' && !result.assertionResults.some((test) => test.status === 'failed'),
  )
  const failed = report.numFailedTests + broken.length
  const skipped = report.testResults.flatMap((result) =>
    result.assertionResults.filter((test) => test.status === 'skipped' || test.status === 'pending'),
  )
  return {
    passed: report.numPassedTests,
    failed: failed === 0 && (exitCode !== 0 || report.numPassedTests === 0) ? 1 : failed,
    skipped: skipped.map((test) => test.fullName),
  }
}

function readReport(file: string): VitestReport | undefined {
  try {
    return JSON.parse(readFileSync(file, 'utf8')) as VitestReport
  } catch {
    return undefined
  }
}
