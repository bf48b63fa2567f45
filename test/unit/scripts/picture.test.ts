import { readFileSync } from 'node:fs'
import { expect, it } from 'vitest'
import { fingerprint, FINGERPRINT_FILE } from '../../../scripts/picture.ts'

it('the screenshot in README.md is up to date (regenerate with node scripts/picture.ts)', async () => {
  const { TZ } = process.env
  process.env['TZ'] = 'UTC'
  try {
    expect(await fingerprint()).toBe(readFileSync(FINGERPRINT_FILE, 'utf8').trim())
  } finally {
    if (TZ === undefined) delete process.env['TZ']
    else process.env['TZ'] = TZ
  }
})
