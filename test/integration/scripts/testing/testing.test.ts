import { spawn } from 'node:child_process'
import { mkdtempSync, readFileSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { findMissingPackages } from '../../../../scripts/complete-lock.ts'
import { withLock } from '../../../../src/util/process/lock.mjs'
import { runMarkerEnv, stopLeftovers } from '../../../../scripts/testing/leftovers.ts'
import { formatSlowestFiles } from '../../../../scripts/testing/slowest.ts'
import { summarizeRun } from '../../../../scripts/testing/summary.ts'
import { until } from '../../../../src/util/concurrency/wait.ts'

let folder: string
beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), 'holdfast-testing-'))
})
afterEach(() => rmSync(folder, { recursive: true }))

describe('the summary of a test run', () => {
  it('names every failed file in its last 40 lines, even if one file has more failures than that', () => {
    const failing = (file: string, length: number) => ({
      file,
      passed: 1,
      failures: Array.from({ length }, (_, index) => ({ test: `test ${index}`, error: 'wrong' })),
      skipped: [],
    })
    const { lines } = summarizeRun([failing('a', 1), failing('b', 60), failing('c', 1)], 2)
    expect(lines.filter((line) => line.startsWith('FAIL '))).toHaveLength(62)
    expect(lines.slice(-5)).toEqual([
      'FAIL a > test 0: wrong',
      'FAIL b > test 0: wrong',
      'FAIL c > test 0: wrong',
      'finished in 2 s',
      '3 passed, 62 failed',
    ])
  })

  it('lists the slowest files first, with CPU time and totals per folder', () => {
    const files = [
      { file: 'test/unit/core/ids.test.ts', seconds: 0.04, cpuSeconds: 0.03 },
      { file: 'test/e2e/cli.test.ts', seconds: 100, cpuSeconds: 70 },
      { file: 'test/e2e/adopt.slow.test.ts', seconds: 120.5, cpuSeconds: 60 },
    ]
    expect(formatSlowestFiles(files)).toEqual([
      'Slowest test files:',
      '    time      CPU',
      ' 120.5 s   60.0 s  test/e2e/adopt.slow.test.ts',
      ' 100.0 s   70.0 s  test/e2e/cli.test.ts',
      '   0.0 s    0.0 s  test/unit/core/ids.test.ts',
      'By folder:',
      ' 220.5 s  130.0 s  test/e2e: 2 files',
      '   0.0 s    0.0 s  test/unit: 1 file',
    ])
  })
})

describe('a process left behind by tests', () => {
  it('is found by its marker and stopped, even if its parent has exited', async () => {
    const run = join(folder, 'run')
    const parent = spawn('sh', ['-c', 'sleep 301 & echo $!'], {
      env: { ...process.env, ...runMarkerEnv(run) },
      stdio: ['ignore', 'pipe', 'ignore'],
      detached: true,
    })
    const pid = await new Promise<number>((resolve) =>
      parent.stdout.once('data', (data) => resolve(Number(String(data)))),
    )
    if (parent.exitCode === null) await new Promise((resolve) => parent.once('exit', resolve))
    // Between fork and exec, the process still has the shell's command line.
    const becameSleep = () => readFileSync(`/proc/${pid}/cmdline`, 'utf8').startsWith('sleep')
    await until(becameSleep, { timeoutMs: 10_000, label: 'the shell to become sleep' })
    expect(await stopLeftovers(run, 0)).toEqual([`process ${pid} was left behind: sleep 301 `])
    expect(await stopLeftovers(run, 0)).toEqual([])
  })
})

describe('a lock', () => {
  it('admits one holder at a time, and calls onWait for waiters', async () => {
    const order: string[] = []
    let inside = 0
    const enter = (name: string) => async () => {
      expect(++inside).toBe(1)
      await new Promise((resolve) => setTimeout(resolve, 50))
      order.push(name)
      inside--
    }
    let waited = 0
    const onWait = () => waited++
    await Promise.all([withLock(folder, enter('a'), { onWait }), withLock(folder, enter('b'), { onWait })])
    expect(order.sort()).toEqual(['a', 'b'])
    expect(waited).toBe(1)
  })

  it('is released if the callback fails', async () => {
    await expect(withLock(folder, () => Promise.reject(new Error('broken')))).rejects.toThrow('broken')
    expect(await withLock(folder, () => Promise.resolve('in'))).toBe('in')
  })
})

describe('findMissingPackages', () => {
  const biome = {
    version: '1.0.0',
    dev: true,
    optionalDependencies: { '@x/cli-darwin-arm64': '1.0.0', '@x/cli-linux-x64-musl': '1.0.0' },
  }

  it('lists platform packages that are missing from the lock file', () => {
    expect(findMissingPackages({ packages: { '': {}, 'node_modules/x': biome } })).toEqual({
      'node_modules/@x/cli-darwin-arm64': {
        version: '1.0.0',
        dev: true,
        optional: true,
        os: ['darwin'],
        cpu: ['arm64'],
      },
      'node_modules/@x/cli-linux-x64-musl': {
        version: '1.0.0',
        dev: true,
        optional: true,
        os: ['linux'],
        cpu: ['x64'],
        libc: ['musl'],
      },
    })
  })

  it('accepts platform packages in a nested or ancestor node_modules', () => {
    const nested = 'node_modules/y/node_modules/x'
    const packages = {
      '': {},
      [nested]: biome,
      [`${nested}/node_modules/@x/cli-darwin-arm64`]: {},
      'node_modules/@x/cli-linux-x64-musl': {},
    }
    expect(findMissingPackages({ packages })).toEqual({})
  })
})
