/** Tests which backups a source imports from a stanza that several sources share. */
import { expect, it } from 'vitest'
import { createImporter } from '../../../src/drivers/postgres-physical/pgbackrest/import.ts'
import type { PhysicalBackupSetup } from '../../../src/drivers/postgres-physical/pgbackrest/backup.ts'
import type { EngineBackup } from '../../../src/drivers/postgres-physical/engine.ts'
import { contextFor } from '../../conformance/driver.ts'

const at = '2026-01-01T00:00:00Z'
const backup = (label: string, ...needs: string[]): Partial<EngineBackup> => ({
  label,
  type: needs.length > 0 ? 'incremental' : 'full',
  systemId: '7',
  needs,
  startedAt: at,
  stoppedAt: at,
})

const find = (backups: Partial<EngineBackup>[], { known, own }: { known: string[]; own: string[] }) => {
  const on = { engine: { stanza: 'main', info: async () => ({ systemId: '7', backups }) } } as unknown as PhysicalBackupSetup
  return createImporter(on).scan(contextFor(), [], new Set(known), new Set(own))
}

it('skips a backup whose parent belongs to another source without marking it broken, and imports the others', async () => {
  const backups = [backup('theirs'), backup('on-theirs', 'theirs'), backup('ours'), backup('on-ours', 'ours'), backup('on-none', 'gone')]
  const found = await find(backups, { known: ['theirs'], own: [] })
  expect(found.already).toBe(1)
  expect(found.backups.map(({ origin }) => origin)).toEqual(['ours', 'on-ours'])
  expect(found.left).toEqual([
    { from: 'stanza main, on-theirs', why: expect.stringContaining('theirs, which belongs to another source'), broken: false },
    { from: 'stanza main, on-none', why: expect.stringContaining('cannot be imported'), broken: true },
  ])
})

it('imports a backup whose parent is a recovery point of the same source', async () => {
  const found = await find([backup('ours'), backup('on-ours', 'ours')], { known: ['ours'], own: ['ours'] })
  expect(found.backups.map(({ origin }) => origin)).toEqual(['on-ours'])
})
