/** The results of a test run, and a vitest reporter that writes them to a file. */
import { writeFileSync } from 'node:fs'
import { relative } from 'node:path'
import { stripVTControlCharacters } from 'node:util'
import type { Reporter, TestModule, Vitest } from 'vitest/node'

/** The environment variable that names the file for the reporter's {@link TestResults}, as JSON. */
export const RESULTS_VARIABLE = 'HOLDFAST_TEST_RESULTS'

export interface TestFailure {
  /** The names of the test's suites and of the test. For an error outside a test, a description in parentheses. */
  test: string
  /** The first line of the error. */
  error: string
}

export interface FileResult {
  /** Path relative to the project root. */
  file: string
  /** The number of tests that passed. */
  passed: number
  failures: TestFailure[]
  /** The names of the skipped tests. */
  skipped: string[]
}

export interface TestResults {
  files: FileResult[]
  /** Failures that belong to no test file. */
  errors: TestFailure[]
}

interface ReportedError {
  message?: string
  cause?: ReportedError
  /** The test file that was running when an unhandled error occurred. */
  VITEST_TEST_PATH?: string
}

/** Unlike vitest's JSON reporter, this one includes errors of hooks, unhandled errors, and test processes that died. */
export default class ResultsReporter implements Reporter {
  private root = ''

  onInit({ config }: Vitest): void {
    this.root = config.root
  }

  onTestRunEnd(modules: readonly TestModule[], unhandled: readonly object[]): void {
    const byFile = Map.groupBy(unhandled as ReportedError[], (error) =>
      modules.find(({ moduleId }) => isFromFile(error, moduleId)),
    )
    const describe = (module?: TestModule) =>
      (byFile.get(module) ?? []).map((error) => toFailure('(unhandled error)', error))
    const files = modules.map((module) => readModule(module, relative(this.root, module.moduleId), describe(module)))
    writeFileSync(
      process.env[RESULTS_VARIABLE] ?? '',
      JSON.stringify({ files, errors: describe() } satisfies TestResults),
    )
  }
}

/** If a test process dies, vitest names the file only in the message of the error's cause. */
const isFromFile = (error: ReportedError, path: string): boolean =>
  error.VITEST_TEST_PATH === path || (error.cause?.message?.includes(path) ?? false)

function readModule(module: TestModule, file: string, unhandled: readonly TestFailure[]): FileResult {
  const listTests = (state: 'passed' | 'failed' | 'skipped' | 'pending') => [...module.children.allTests(state)]
  const failures = [
    ...module.errors().map((error) => toFailure('(import or hook)', error)),
    ...[...module.children.allSuites()].flatMap((suite) =>
      suite.errors().map((error) => toFailure(`${suite.fullName} (hook)`, error)),
    ),
    ...listTests('failed').map((test) => toFailure(test.fullName, test.result().errors?.[0])),
    ...unhandled,
  ]
  const hasFinished = ['passed', 'skipped'].includes(module.state()) && listTests('pending').length === 0
  if (failures.length === 0 && !hasFinished) failures.push({ test: '(file)', error: 'the tests did not finish' })
  return {
    file,
    passed: listTests('passed').length,
    failures,
    skipped: listTests('skipped').map(({ fullName }) => fullName),
  }
}

function toFailure(test: string, error: { message?: string } | undefined): TestFailure {
  return { test: test.replaceAll('\n', ' '), error: firstLine(error?.message ?? '') }
}

/** Returns the first line of `text` that is not empty, without colours. */
export const firstLine = (text: string): string => stripVTControlCharacters(text).trim().split('\n')[0] || 'no message'
