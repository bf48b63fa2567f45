/** Tests that activities reject invalid requests with a next step that fits the request. */
import { describe, expect, it } from 'vitest'
import { createBackupActivities } from '../../../activities/backup/backup.ts'
import { instanceDir } from '../../../activities/restore/instance-dirs.ts'
import { createRestoreActivities } from '../../../activities/restore/restore.ts'
import type { Services } from '../../../activities/runtime/services.ts'
import { getFailoverGroup } from '../../../activities/failover/resolve-site.ts'
import type { Config } from '../../../src/config/schema.ts'
import type { HoldfastError } from '../../../src/core/errors.ts'
import { bucketSource } from '../../../src/drivers/bucket/config.ts'
import { createRepositoryDriver } from '../../../workers/services.ts'
import { inActivity } from '../../support/activity.ts'

const config = (failoverGroups: object = {}) =>
  ({
    sources: {
      orders: { driver: 'postgres-logical' },
      shop: { driver: 'postgres-physical', applications: [], projections: [] },
    },
    repositories: {},
    encryption: {},
    failoverGroups,
  }) as unknown as Config
const DRIVERS: Record<string, string> = { shop: 'postgres-physical', temporal: 'postgres-logical', photos: 'bucket' }
const readManifest = async (source: string) => ({ manifest: { source, driver: DRIVERS[source] } })
const services = {
  config: config(),
  driver: async (source: string) => ({ kind: source === 'orders' ? 'postgres-logical' : 'postgres-physical' }),
  store: async () => ({}),
  catalog: async () => ({ readManifest, headers: () => undefined }),
} as unknown as Services

async function refusalOf(act: () => unknown): Promise<HoldfastError> {
  try {
    await act()
  } catch (error) {
    return error as HoldfastError
  }
  throw new Error('it was not refused')
}

describe('request validation', () => {
  it('rejects an invalid instance name and shows a valid example', async () => {
    const { code, next } = await refusalOf(() => instanceDir(services, 'orders', '../../etc'))
    expect([code, next]).toEqual(['INPUT_INVALID', expect.stringContaining('pitr-2026')])
  })

  it('rejects a WAL switch for a source without an archive, and lists the sources that have one', async () => {
    const { code, next } = await refusalOf(() => createBackupActivities(services).switchWal({ source: 'orders' }))
    expect([code, next]).toEqual(['INPUT_INVALID', 'choose one of shop'])
  })

  it('rejects an unsupported physical restore in place, and suggests a new instance instead of a failover', async () => {
    const check = () =>
      inActivity(() =>
        createRestoreActivities(services).checkRestore({ source: 'shop', id: 'x', destination: { kind: 'in-place' } }),
      )
    const { code, next } = await refusalOf(check)
    expect(code).toBe('INPUT_INVALID')
    expect(next).toContain('to a new instance')
    expect(next).not.toContain('fail over')
  })

  it('rejects a restore in place of the Temporal persistence database, and suggests --offline', async () => {
    const own = {
      ...config(),
      sources: { temporal: { driver: 'postgres-logical', temporalPersistence: true } },
    } as unknown as Config
    const touched: string[] = []
    const driver = async () => ({
      kind: 'postgres-logical',
      requireOptions: () => {},
      inPlace: { check: async () => touched.push('check'), commit: async () => touched.push('swap') },
    })
    const { checkRestore } = createRestoreActivities({
      ...services,
      config: own,
      driver,
      repositoryDriver: driver,
    } as unknown as Services)
    const over = await refusalOf(() =>
      inActivity(() => checkRestore({ source: 'temporal', id: 'x', destination: { kind: 'in-place' }, confirm: 'y' })),
    )
    expect([over.code, over.next]).toEqual(['SOURCE_UNFIT', expect.stringContaining('--offline')])
    expect(
      await inActivity(() => checkRestore({ source: 'temporal', id: 'x', destination: { kind: 'new-instance' } })),
    ).toEqual({})
    expect(touched).toEqual([])
  })

  it('switches WAL before it checks the target time of a restore in place', async () => {
    const asked: string[] = []
    const driver = async () => ({
      kind: 'postgres-physical',
      pointInTime: { switchWal: async () => asked.push('switchWal') },
      inPlace: { check: async () => asked.push('check'), restoresProjections: () => false, postChecks: [] },
    })
    const { checkRestore } = createRestoreActivities({
      ...services,
      driver,
      repositoryDriver: driver,
    } as unknown as Services)
    const options = { time: '2026-12-22T10:00:00Z' }
    await inActivity(() =>
      checkRestore({ source: 'shop', id: 'x', destination: { kind: 'in-place' }, confirm: 'east/1', options }),
    )
    expect(asked).toEqual(['switchWal', 'check'])
  })

  it.each(['new-instance', 'in-place'] as const)(
    'rejects a bucket restore to a time, and lists the supported options (target: %s)',
    async (target) => {
      const photos = bucketSource.parse({
        driver: 'bucket',
        repository: 'hot',
        bucket: 'photos',
        accessKeyId: 'id',
        secretAccessKey: 'key',
      })
      const own = { ...config(), sources: { photos } }
      const driver = () => createRepositoryDriver(own, 'photos', undefined)
      const { checkRestore } = createRestoreActivities({
        ...services,
        config: own,
        driver,
        repositoryDriver: driver,
      } as unknown as Services)
      const options = { time: '2026-12-22T10:00:00Z' }
      expect(
        await refusalOf(() =>
          inActivity(() => checkRestore({ source: 'photos', id: 'x', destination: { kind: target }, options })),
        ),
      ).toMatchObject({
        code: 'INPUT_INVALID',
        message: 'Cannot restore photos with "time": the bucket driver does not support this option',
        next: `remove the option; supported options: ${target === 'in-place' ? 'parts, patterns, into, mode' : 'parts, patterns, skipUnrestorable'}`,
      })
    },
  )

  it('rejects an unknown failover group, and lists the configured groups or says that none exist', async () => {
    const known = await refusalOf(() => getFailoverGroup(config({ shop: {}, till: {} }), 'shpo'))
    expect([known.code, known.next]).toEqual(['NOT_FOUND', 'choose one of shop, till'])
    const none = await refusalOf(() => getFailoverGroup(config(), 'shop'))
    expect([none.message, none.next]).toEqual([
      expect.stringContaining('failoverGroups is empty'),
      expect.stringContaining('docs/failover.md'),
    ])
  })
})
