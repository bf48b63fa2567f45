/** Tests that each WAL archiving setting is checked separately, and that a failed check names the fix. */
import { expect, test } from 'vitest'
import { type ArchiveHealth, checkArchiveHealth } from '../../../../src/drivers/postgres-physical/archiver-health.ts'

const command = 'pgbackrest --stanza=orders archive-push %p'
const healthy: ArchiveHealth = {
  walLevel: 'replica',
  archiveMode: 'on',
  archiveCommand: command,
  archiveTimeoutSeconds: 60,
  failing: false,
  lastArchivedWal: '000000010000000000000007',
  lastArchivedAt: '2026-01-01T00:00:00.000Z',
  pendingBytes: 100,
}
const failedChecks = (change: Partial<ArchiveHealth>, rpoSeconds?: number) =>
  checkArchiveHealth({ ...healthy, ...change }, { command, program: 'pgbackrest', rpoSeconds }).filter(({ ok }) => !ok)

test('a healthy WAL archive passes all checks', () => {
  expect(failedChecks({})).toEqual([])
})

test('a problem that prevents WAL archiving fails a required check, which names the fix', () => {
  const cases: [Partial<ArchiveHealth>, string, RegExp][] = [
    [{ walLevel: 'minimal' }, 'wal_level', /set wal_level = replica/],
    [{ archiveMode: 'off' }, 'archive_mode', /set archive_mode = on and restart/],
    [{ archiveCommand: '' }, 'archive_command', /set archive_command = 'pgbackrest --stanza=orders archive-push %p'/],
    [{ archiveCommand: '/bin/true' }, 'archive_command', /set archive_command = /],
    [{ archiveCommand: 'cp %p /somewhere/%f' }, 'archive_command', /set archive_command = /],
    [{ failing: true, lastFailedWal: 'x', lastFailedAt: 'y' }, 'archiver', /PostgreSQL log/],
  ]
  for (const [change, name, next] of cases)
    expect(failedChecks(change)).toEqual([
      expect.objectContaining({ name, required: true, next: expect.stringMatching(next) }),
    ])
})

test('compares archive_timeout with the RPO in an optional check', () => {
  expect(failedChecks({ archiveTimeoutSeconds: 0 })).toEqual([
    expect.objectContaining({ name: 'archive_timeout', required: false }),
  ])
  expect(failedChecks({ archiveTimeoutSeconds: 900 }, 900)).toEqual([])
  expect(failedChecks({ archiveTimeoutSeconds: 900 }, 300)).toEqual([
    expect.objectContaining({ name: 'archive_timeout', next: expect.stringMatching(/at most 300 s/) }),
  ])
})

test('a cluster that has archived no WAL yet fails only an optional check', () => {
  const { lastArchivedWal, lastArchivedAt, ...fresh } = healthy
  expect([lastArchivedWal, lastArchivedAt]).toHaveLength(2)
  expect(
    checkArchiveHealth(fresh, { command, program: 'pgbackrest' }).find(({ name }) => name === 'archiver'),
  ).toMatchObject({
    ok: false,
    required: false,
  })
})

test('a command that only copies to a folder named wal is not mistaken for wal push', () => {
  const checks = checkArchiveHealth(
    { ...healthy, archiveCommand: 'cp %p /mnt/wal/%f' },
    { command, program: 'wal push' },
  )
  expect(checks.find(({ name }) => name === 'archive_command')).toMatchObject({ ok: false })
})
