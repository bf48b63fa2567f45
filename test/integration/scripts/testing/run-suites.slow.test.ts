/** Tests the test runner with a real vitest, on small projects whose tests fail in different ways. */
import { existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { runSuites, type TestSuite } from '../../../../scripts/testing/run-suites.ts'
import { summarizeRun } from '../../../../scripts/testing/summary.ts'

/** Starts each test file. It logs the attempt with its temporary folder, and defines `attempt`, which counts from 1. */
const PROLOGUE = `import fs from 'node:fs'
  fs.appendFileSync(import.meta.filename + '.log', JSON.stringify(fs.readdirSync(process.env.TMPDIR)) + '\\n')
  const attempt = fs.readFileSync(import.meta.filename + '.log', 'utf8').trim().split('\\n').length
  const litter = () => fs.writeFileSync(process.env.TMPDIR + '/litter', '')
  const fail = () => { throw new Error('attempt ' + attempt + '\\nsecond line') }`
const PASSES = `test('passes', () => {})`
const FAILS_ONCE = `test('works', () => { if (attempt === 1) fail() })`

let root: string
beforeEach(() => {
  root = mkdtempSync(join(tmpdir(), 'runner-'))
  writeFileSync(join(root, 'vitest.config.mjs'), 'export default { test: { globals: true } }')
})
afterEach(() => rmSync(root, { recursive: true }))

/**
 * Writes `NAME.test.mjs` for each entry and runs the suites. Returns the closing lines without the duration, and the
 * exit code.
 */
async function runProject(
  files: Record<string, string>,
  { rerunsFailures = true, suites = [{}] as Partial<TestSuite>[] } = {},
) {
  for (const [name, code] of Object.entries(files))
    writeFileSync(join(root, `${name}.test.mjs`), `${PROLOGUE}\n${code}`)
  const results = await runSuites(
    suites.map((suite) => ({ name: 'suite', options: [], allowsSkips: false, ...suite })),
    { root, workflowBundle: '', output: 'ignore', signal: new AbortController().signal, say: () => {}, rerunsFailures },
  )
  results.sort((a, b) => a.file.localeCompare(b.file))
  const { lines, exitCode } = summarizeRun(results, 0)
  return { lines: lines.toSpliced(-2, 1), exitCode }
}

/** Returns the contents of the temporary folder at the start of each attempt. */
function readAttempts(name: string): string[][] {
  const log = join(root, `${name}.test.mjs.log`)
  return existsSync(log) ? JSON.parse(`[${readFileSync(log, 'utf8').trim().replaceAll('\n', ',')}]`) : []
}

describe('with reruns', () => {
  it('reports a file that fails only at first as FLAKY, exits with 0, and reruns no other file', async () => {
    expect(await runProject({ a: `${PASSES}\n${FAILS_ONCE}`, b: PASSES })).toEqual({
      lines: ['FLAKY a.test.mjs > works: attempt 1', '3 passed, 0 failed'],
      exitCode: 0,
    })
    expect([readAttempts('a').length, readAttempts('b').length]).toEqual([2, 1])
  })

  it('accepts a file that passes the third time, and fails if a file fails three times', async () => {
    const files = {
      a: `test('works', () => { if (attempt < 3) fail() })`,
      b: `describe('group', () => test('works', fail))`,
    }
    expect(await runProject(files)).toEqual({
      lines: [
        'FAIL b.test.mjs > group > works: attempt 3',
        'FLAKY a.test.mjs > works: attempt 1',
        '1 passed, 1 failed',
      ],
      exitCode: 1,
    })
    expect(readAttempts('b')).toHaveLength(3)
  })

  it('reruns four files, whether an import, a hook, a stray promise or the process failed', async () => {
    const files = {
      a: `if (attempt === 1) fail()\n${PASSES}`,
      b: `describe('group', () => { beforeAll(() => { if (attempt === 1) fail() }); ${PASSES} })`,
      c: `test('passes', async () => { if (attempt === 1) void Promise.resolve().then(fail); await new Promise(setImmediate) })`,
      d: `test('dies', () => { if (attempt === 1) process.kill(process.pid, 'SIGKILL') })`,
    }
    expect(await runProject(files)).toEqual({
      lines: [
        'FLAKY a.test.mjs > (import or hook): attempt 1',
        'FLAKY b.test.mjs > group (hook): attempt 1',
        'FLAKY c.test.mjs > (unhandled error): attempt 1',
        expect.stringMatching(/^FLAKY d.test.mjs > \(unhandled error\): /),
        '4 passed, 0 failed',
      ],
      exitCode: 0,
    })
  })

  it('reruns nothing if five files fail in all suites together', async () => {
    const names = ['a', 'b', 'c', 'd', 'e']
    const suites = [names.slice(0, 2), names.slice(2)].map((part) => ({
      files: part.map((name) => `${name}.test.mjs`),
    }))
    expect(await runProject(Object.fromEntries(names.map((name) => [name, FAILS_ONCE])), { suites })).toEqual({
      lines: [...names.map((name) => `FAIL ${name}.test.mjs > works: attempt 1`), '0 passed, 5 failed'],
      exitCode: 1,
    })
  })

  it('ignores the leftovers of a failed run, and gives the rerun a new temporary folder', async () => {
    expect(await runProject({ a: `test('works', () => { if (attempt === 1) { litter(); fail() } })` })).toMatchObject({
      exitCode: 0,
    })
    expect(readAttempts('a')[1]).not.toContain('litter')
  })

  it('fails if the reruns leave files behind or skip a test', async () => {
    const files = {
      a: `${FAILS_ONCE}\nafterAll(litter)`,
      b: `${FAILS_ONCE}\ntest.skipIf(attempt > 1)('later', () => {})`,
    }
    expect((await runProject(files)).lines).toEqual([
      'FAIL a.test.mjs > (leftovers): litter was left in the temporary folder',
      'FAIL b.test.mjs > later: skipped, but this suite must run every test',
      '2 passed, 2 failed',
    ])
  })

  it('fails if passing tests leave files behind, or if a listed file is missing', async () => {
    expect(
      (await runProject({ a: `test('works', litter)` }, { suites: [{ files: ['a.test.mjs', 'gone.test.mjs'] }] }))
        .lines,
    ).toEqual([
      'FAIL suite > gone.test.mjs: this file is listed, but is missing or did not run',
      'FAIL suite > (leftovers): litter was left in the temporary folder',
      '1 passed, 2 failed',
    ])
  })
})

describe('without reruns', () => {
  it('fails at the first failure, and counts a file that cannot be loaded and an error outside of every test', async () => {
    const files = {
      a: `${PASSES}\n${FAILS_ONCE}\ntest.skip('optional', () => {})`,
      b: 'fail()',
      c: `${PASSES}\nafterAll(fail)`,
    }
    expect(await runProject(files, { rerunsFailures: false, suites: [{ allowsSkips: true }] })).toEqual({
      lines: [
        'skipped: a.test.mjs > optional',
        'FAIL a.test.mjs > works: attempt 1',
        'FAIL b.test.mjs > (import or hook): attempt 1',
        'FAIL c.test.mjs > (import or hook): attempt 1',
        '2 passed, 3 failed',
      ],
      exitCode: 1,
    })
    expect(readAttempts('a')).toHaveLength(1)
  })

  it.each([
    ['no test ran', ['--passWithNoTests', 'nothing'], 0],
    ['vitest wrote no results', ['--config=missing.mjs'], 1],
  ])('fails if %s', async (_, options, code) => {
    expect(await runProject({ a: PASSES }, { rerunsFailures: false, suites: [{ options }] })).toEqual({
      lines: [`FAIL suite > (vitest): 0 tests passed, and the exit code was ${code}`, '0 passed, 1 failed'],
      exitCode: 1,
    })
  })
})
