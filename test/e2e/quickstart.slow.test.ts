import { spawn } from 'node:child_process'
import { chmod, mkdtemp, readdir, readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { afterEach, beforeEach, expect, test } from 'vitest'
import type { QuickstartReport } from '../../scripts/quickstart/report.ts'

const MAIN = join(import.meta.dirname, '../../scripts/quickstart/main.ts')
// Use a real disk. The quickstart's clients write as fast as the database accepts, which on tmpfs would exhaust the
// machine.
const DISK = '/var/tmp'
let folder: string
beforeEach(async () => {
  folder = await mkdtemp(join(DISK, 'hfq-'))
  await chmod(folder, 0o1777)
})
afterEach(async () => {
  const left = await readdir(folder)
  await rm(folder, { recursive: true, force: true })
  expect(left).toEqual([])
})

interface Ended {
  code: number | null
  output: string
}

/** Runs the quickstart, and sends SIGINT once its output contains `interruptAt`. */
function quickstart(args: string[], interruptAt?: string): Promise<Ended> {
  return new Promise((resolve, reject) => {
    const child = spawn(process.execPath, [MAIN, ...args], {
      stdio: ['ignore', 'pipe', 'pipe'],
      env: { ...process.env, TMPDIR: folder },
    })
    let output = ''
    let interrupted = false
    const hear = (chunk: Buffer) => {
      output += chunk
      if (interruptAt === undefined || interrupted || !output.includes(interruptAt)) return
      interrupted = true
      child.kill('SIGINT')
    }
    child.stdout.on('data', hear)
    child.stderr.on('data', hear)
    child.on('error', reject)
    child.on('close', (code) => resolve({ code, output }))
  })
}

test('the quickstart verifies two backups, runs a PITR, reports the failover loss, and fails back without loss', {
  timeout: 1_800_000,
}, async () => {
  const file = join(folder, 'report.json')
  const { code, output } = await quickstart(['--scale', '1', '--json', file])
  expect(output).toContain('Everything passed.')
  expect(code).toBe(0)
  const report = JSON.parse(await readFile(file, 'utf8')) as Required<QuickstartReport>
  await rm(file)
  expect(report.steps.every((step) => step.ok)).toBe(true)
  // The last step checks for leftover directories, processes and shared memory.
  expect(report.steps.at(-1)).toMatchObject({ name: 'clean', detail: 'no leftovers' })
  expect(report.verifications.map((verification) => [verification.depth, verification.ok])).toEqual([
    ['full', true],
    ['full', true],
  ])
  expect(report.pitr.rowsFound).toBe(report.pitr.rowsExpected)
  expect(report.rehearsal).toEqual({
    verdict: 'passed',
    reportUrl: expect.stringMatching(/^http:.*\/reports\/[\w-]{36}$/),
  })
  expect(output).toContain(`report at ${report.rehearsal.reportUrl}`)
  const { lost, reportedLost, unknown, fenceVerified } = report.failover
  expect(fenceVerified).toBe(true)
  expect(lost).toBeGreaterThan(0)
  expect(reportedLost).toBeGreaterThanOrEqual(lost)
  expect(reportedLost).toBeLessThanOrEqual(lost + unknown)
  expect(report.failback).toMatchObject({ lost: 0 })
})

test.each(['starting a primary', 'backing up shop', 'verifying shop-logical'])(
  'an interrupt at %s stops the quickstart and leaves nothing behind',
  {
    timeout: 300_000,
  },
  async (moment) => {
    const { code, output } = await quickstart(['--scale', '1'], moment)
    expect(output).toContain('no leftovers')
    expect(code).toBe(130)
  },
)
