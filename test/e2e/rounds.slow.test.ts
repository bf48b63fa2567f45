import { chmod, mkdtemp, readdir, readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, test } from 'vitest'
import type { RoundReport } from '../../scripts/rounds/round.ts'
import { run } from '../../src/util/process/run.ts'

const MAIN = join(import.meta.dirname, '../../scripts/rounds/main.ts')

test('a failover group under load and backups completes a planned and a crash failover, each with a failback', {
  timeout: 1_800_000,
}, async () => {
  // Use a real disk, as in the quickstart test.
  const folder = await mkdtemp(join('/var/tmp', 'hfr-'))
  await chmod(folder, 0o1777)
  const file = join(folder, 'rounds.json')
  try {
    const args = [MAIN, '--rounds', '2', '--scale', '1', '--seed', '11', '--pause', '40', '--json', file]
    const { stdout } = await run({ program: process.execPath, args, env: { TMPDIR: folder } }, { accept: [0, 1] })
    expect(stdout).toContain('all rounds passed')
    const { rounds } = JSON.parse(await readFile(file, 'utf8')) as { rounds: RoundReport[] }
    const noErrors = { errors: 0 }
    expect(rounds).toMatchObject([
      { failureMode: 'planned', failover: noErrors, failback: noErrors, scripted: [noErrors, noErrors] },
      { failureMode: expect.stringContaining('killed'), failback: noErrors },
    ])
    expect(stdout).toMatch(/Ratio \d+\.\d\d: the goal of 2.5 is (met|MISSED)/)
    expect(await readdir(folder)).toEqual(['rounds.json'])
  } finally {
    await rm(folder, { recursive: true, force: true })
  }
})
