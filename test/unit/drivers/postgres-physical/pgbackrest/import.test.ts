/** Tests which backups a source imports from a stanza that several sources share. */
import { expect, it } from 'vitest'
import type { StanzaBackup, StanzaInfo } from '../../../../../src/drivers/postgres-physical/pgbackrest/client.ts'
import { classifyBackups } from '../../../../../src/drivers/postgres-physical/pgbackrest/import.ts'

const at = '2026-01-01T00:00:00Z'
const backup = (label: string, ...needs: string[]): Partial<StanzaBackup> => ({
  label,
  type: needs.length > 0 ? 'incremental' : 'full',
  systemId: '7',
  needs,
  startedAt: at,
  stoppedAt: at,
})

const find = (backups: Partial<StanzaBackup>[], { known, own }: { known: string[]; own: string[] }) =>
  classifyBackups('main', { systemId: '7', backups } as StanzaInfo, new Set(known), new Set(own))

it('skips a backup whose parent belongs to another source without marking it broken, and imports the others', () => {
  const backups = [
    backup('theirs'),
    backup('on-theirs', 'theirs'),
    backup('ours'),
    backup('on-ours', 'ours'),
    backup('on-none', 'gone'),
  ]
  const found = find(backups, { known: ['theirs'], own: [] })
  expect(found.alreadyImported).toBe(1)
  expect(found.backups.map(({ origin }) => origin)).toEqual(['ours', 'on-ours'])
  expect(found.skipped).toEqual([
    {
      from: 'stanza main, on-theirs',
      reason: expect.stringContaining('theirs, which belongs to another source'),
      damaged: false,
    },
    { from: 'stanza main, on-none', reason: expect.stringContaining('cannot be imported'), damaged: true },
  ])
})

it('imports a backup whose parent is a recovery point of the same source', () => {
  const found = find([backup('ours'), backup('on-ours', 'ours')], { known: ['ours'], own: ['ours'] })
  expect(found.backups.map(({ origin }) => origin)).toEqual(['on-ours'])
})
