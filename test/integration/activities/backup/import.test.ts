/** Tests the import activities: the scan result and the repository size limit. */
import { describe, expect, it } from 'vitest'
import { createImportActivities } from '../../../../activities/backup/import.ts'
import type { Services } from '../../../../activities/runtime/services.ts'
import type { Source } from '../../../../src/drivers/source.ts'
import type { ImportableBackup, ImportScanResult } from '../../../../src/driver-kit/capabilities.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'
import { inActivity } from '../../../support/activity.ts'
import { addPoint, catalogOn } from '../../../support/catalog.ts'

const backup = (number: number): ImportableBackup => ({
  origin: `digest ${number}`,
  from: `/srv/dumps/${number}.dump`,
  kind: 'imported',
  createdAt: new Date(Date.UTC(2025, 0, 1) + number * 1000).toISOString(),
  completedAt: new Date(Date.UTC(2025, 0, 1) + number * 1000).toISOString(),
  description: 'imported',
  tags: ['imported'],
  sizeBytes: 2 * 1024 ** 2,
  warnings: [],
})
const many = (count: number) => Array.from({ length: count }, (_, number) => backup(number))

function activities(
  found: Partial<ImportScanResult> | undefined,
  {
    cap,
    stanza,
    known,
  }: {
    cap?: number
    stanza?: string
    known?: (origins: ReadonlySet<string>, own: ReadonlySet<string> | undefined) => unknown
  } = {},
) {
  const store = createMemoryStore()
  const driver: Partial<Source> = {
    kind: found ? 'postgres-logical' : 'redis',
    ...(found && {
      importer: {
        async scan(_context, _from, origins, own) {
          known?.(origins, own)
          return { backups: [], alreadyImported: 0, skipped: [], ...found }
        },
        import: async () => {
          throw new Error('nothing is stored in this test')
        },
      },
    }),
  }
  const services = {
    config: {
      sources: {
        orders: {
          driver: driver.kind,
          repository: 'hot',
          ...(stanza !== undefined && { driver: 'postgres-physical', stanza }),
        },
        users: {
          driver: driver.kind,
          repository: 'hot',
          ...(stanza !== undefined && { driver: 'postgres-physical', stanza }),
        },
      },
      repositories: { hot: cap === undefined ? {} : { limit: { max: `${cap}MB` } } },
      encryption: { recipients: [] },
      access: { importDirs: ['/srv/dumps'] },
    },
    store: async () => store,
    catalog: async () => catalogOn(store),
    repositoryDriver: async () => driver,
    limits: () => ({}),
  } as unknown as Services
  return { store, ...createImportActivities(services) }
}
const input = { source: 'orders', from: ['/srv/dumps'] }

it('neither scans nor imports a path outside access.importDirs', async () => {
  const { findBackups, importBackup } = activities({ backups: many(1) })
  const refusal = { code: 'PERMISSION_DENIED', next: expect.stringContaining('access.importDirs') }
  await expect(inActivity(() => findBackups({ ...input, from: [...input.from, '/srv/other'] }))).rejects.toMatchObject(
    refusal,
  )
  const request = {
    source: 'orders',
    id: '20250101_000000_imported',
    backup: { ...backup(1), from: '/srv/dumps/../1.dump' },
  }
  await expect(inActivity(() => importBackup(request))).rejects.toMatchObject(refusal)
})

describe('findBackups', () => {
  it('returns the 200 oldest backups and the number that remain', async () => {
    const { findBackups } = activities({ backups: many(230) })
    const found = await inActivity(() => findBackups(input))
    expect(found.backups.map(({ origin }) => origin)).toEqual(many(200).map(({ origin }) => origin))
    expect(found.remaining).toBe(30)
  })

  it('lists at most 50 skipped files, broken backups first, and counts all of them', async () => {
    const skipped = Array.from({ length: 80 }, (_, n) => ({ from: `${n}`, reason: 'it is none', damaged: n >= 78 }))
    const { findBackups } = activities({ skipped })
    const found = await inActivity(() => findBackups(input))
    expect(found).toMatchObject({ skippedCount: 80, damagedCount: 2 })
    expect(found.skipped.map(({ from }) => from)).toEqual(['78', '79', ...Array.from({ length: 48 }, (_, n) => `${n}`)])
  })

  it('passes the origins of already imported backups to the driver', async () => {
    const told: string[] = []
    const { findBackups, store } = activities({}, { known: (origins) => told.push(...origins) })
    await addPoint(store, '20250101_000000_imported', {
      tags: ['imported'],
      imported: { from: '/var/backups/1.dump', origin: 'digest 1' },
    })
    await addPoint(store, '20250102_000000_manual')
    await inActivity(() => findBackups(input))
    expect(told).toEqual(['digest 1'])
  })

  it('passes two label sets to the driver: all labels of the stanza, and the labels of this source', async () => {
    const told: string[][] = []
    const { findBackups, store } = activities(
      {},
      { stanza: 'main', known: (...sets) => told.push(...sets.map((set) => [...(set ?? [])])) },
    )
    const rest = { engine: 'pgbackrest' as const, stanza: 'main', repoPath: '/', walStart: '', walStop: '' }
    const reference = (label: string) => ({
      reference: { ...rest, label, dependsOn: [], type: 'full' as const, manifestDigest: '0'.repeat(64) },
    })
    await addPoint(store, '20250101_000000_full', reference('ours'))
    await addPoint(store, '20250102_000000_full', { source: 'users', ...reference('theirs') })
    await inActivity(() => findBackups(input))
    expect(told).toEqual([['ours', 'theirs'], ['ours']])
  })

  it('rejects a driver that does not support import', async () => {
    const { findBackups } = activities(undefined)
    await expect(inActivity(() => findBackups(input))).rejects.toMatchObject({
      code: 'INPUT_INVALID',
      object: 'orders',
    })
  })
})

describe('importBackup', () => {
  it('fails with REPOSITORY_FULL if the backup would exceed the repository cap', async () => {
    const { importBackup } = activities({}, { cap: 1 })
    const full = inActivity(() => importBackup({ source: 'orders', id: '20250101_000000_imported', backup: backup(1) }))
    await expect(full).rejects.toMatchObject({ code: 'REPOSITORY_FULL' })
  })
})
