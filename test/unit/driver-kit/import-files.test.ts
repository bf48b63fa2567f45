import { describe, expect, it } from 'vitest'
import { inferBackupTime } from '../../../src/driver-kit/import-files.ts'

const modified = new Date('2025-10-20T09:30:00Z')
const now = new Date('2025-10-21T00:00:00Z')
const at = (name: string, recorded?: string) => inferBackupTime({ name, recorded, modified }, now)?.at.toISOString()

describe('inferBackupTime', () => {
  it.each([
    ['20251018_214530_manual.dump', '2025-10-18T21:45:30.000Z'],
    ['backup_20251018_214530.dump', '2025-10-18T21:45:30.000Z'],
    ['orders-2025-10-18T21:45:30Z.sql.gz', '2025-10-18T21:45:30.000Z'],
    ['orders_2025-10-18_21-45-30.sql', '2025-10-18T21:45:30.000Z'],
    ['20251018214530.dump', '2025-10-18T21:45:30.000Z'],
  ])('parses the time from the file name %s', (name, expected) => {
    expect(at(name)).toBe(expected)
  })

  it('prefers the file name, then the time recorded in the dump, then the modification time', () => {
    expect(at('backup_20251018_214530.dump', '2025-10-17 00:00:00 UTC')).toBe('2025-10-18T21:45:30.000Z')
    expect(at('backup.dump', '2025-10-17 00:00:00 UTC')).toBe('2025-10-17T00:00:00.000Z')
    expect(at('backup.dump')).toBe(modified.toISOString())
  })

  it('for a name with only a date, uses the modification time if it is on that day, otherwise midnight', () => {
    expect(at('backup_20251020.dump')).toBe(modified.toISOString())
    expect(at('backup_20251018.dump')).toBe('2025-10-18T00:00:00.000Z')
  })

  it('ignores invalid dates and times in the future', () => {
    expect(at('20251318_214530.dump')).toBe(modified.toISOString())
    expect(at('20250231.dump')).toBe(modified.toISOString())
    expect(at('invoice-120251018_2145300.dump')).toBe(modified.toISOString())
    expect(at('20251022_000000.dump')).toBe(modified.toISOString())
    expect(inferBackupTime({ name: 'backup.dump', modified: new Date('2030-01-01') }, now)).toBeUndefined()
  })

  it('warns if the time is uncertain', () => {
    expect(inferBackupTime({ name: '2025-10-18T21:45:30Z.dump', modified }, now)?.warning).toBeUndefined()
    expect(inferBackupTime({ name: '20251018_214530.dump', modified }, now)?.warning).toMatch(/has no time zone/)
    expect(inferBackupTime({ name: '20251018.dump', modified }, now)?.warning).toMatch(/only a date/)
    expect(inferBackupTime({ name: 'x.dump', modified }, now)?.warning).toMatch(/modification time/)
  })
})
