/** Tests that the memory use of a backup does not grow with the number of files. HOLDFAST_MANY overrides the number. */
import { execFileSync } from 'node:child_process'
import { mkdtemp } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it } from 'vitest'
import { run } from '../../../src/util/process/run.ts'

const PROBE = join(import.meta.dirname, '../../support/files/many-probe.ts')
const FILES = Number(process.env['HOLDFAST_MANY'] ?? 60_000)
/** Large enough for the program, but too small to hold all file names or the whole index. */
const HEAP = ['--max-old-space-size=28', '--max-semi-space-size=2']

it('backs up many small files with a heap that is too small to hold their names', { timeout: 600_000 }, async () => {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-many-'))
  try {
    const { stdout } = await run({
      program: process.execPath,
      args: [...HEAP, PROBE, join(dir, 'root'), String(FILES)],
    })
    const { files, mebibytes } = JSON.parse(stdout) as { files: number; mebibytes: number }
    expect(files).toBe(FILES)
    expect(mebibytes).toBeLessThan(250)
  } finally {
    execFileSync('rm', ['-rf', dir])
  }
})
