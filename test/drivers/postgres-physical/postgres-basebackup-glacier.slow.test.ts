/**
 * Tests the life of a yearly physical backup of a real cluster. moto stands in for Glacier, which no local S3 server
 * supports.
 */
import { rm } from 'node:fs/promises'
import { afterAll, expect, it } from 'vitest'
import { createRetentionActivities } from '../../../activities/retention/prune-and-hold-points.ts'
import type { Services } from '../../../activities/runtime/services.ts'
import { createVerifyActivities } from '../../../activities/verify/verify.ts'
import { createCleanup } from '../../../scripts/quickstart/stack.ts'
import { parseConfig } from '../../../src/config/load.ts'
import { formatPointId } from '../../../src/core/points/ids.ts'
import { takePoint } from '../../conformance/driver.ts'
import { inActivity } from '../../support/activity.ts'
import { startArchivingS3 } from '../../support/archived.ts'
import { createBasebackupSource } from '../../support/basebackup.ts'
import { addPoint, catalogOn } from '../../support/catalog.ts'

const cleanup = createCleanup()
afterAll(() => cleanup.end())

const configFor = (identityFile: string) => `
repositories:
  cold: { type: s3, bucket: cold, transitions: [{ after: 90d, storageClass: GLACIER }] }
archives: { wal: { repository: cold } }
encryption: { recipients: [age1abc], identityFile: ${identityFile} }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources:
  orders:
    driver: postgres-physical
    engine: basebackup
    connection: host=db1 dbname=orders
    repository: cold
    wal: { archive: wal }
    schedules: { full: { calendar: daily 02:00, keepWithin: 30d, yearly: 7 } }
    verify: { checks: [{ name: orders of that year, sql: "select count(*) = 1000 from orders" }] }
`

it('a yearly physical backup goes to Glacier, and is restored from there without the WAL archive', async () => {
  const s3 = await startArchivingS3()
  cleanup.add(() => s3.stop())
  const source = await createBasebackupSource()
  cleanup.add(() => source.destroy())
  await s3.createBucket('cold')
  const store = s3.open('cold')
  cleanup.add(async () => store.close())
  const catalog = catalogOn(store)
  const { identity } = source.repository
  const at = new Date(Date.now() - 800 * 86_400_000)
  const id = formatPointId(at, 'full')
  await source.cluster.query('create table orders as select generate_series(1, 1000) id')
  const manifest = await takePoint(source.driver, { store, identity }, { id, kind: 'full', attempt: 1 })
  const times = { createdAt: at.toISOString(), completedAt: at.toISOString() }
  await catalog.publishManifest({ ...manifest, ...times, encryption: { recipients: [identity.recipient] } })
  await source.cluster.query('insert into orders values (1001)')
  await addPoint(store, formatPointId(new Date(), 'full'), { driver: 'postgres-physical' })

  const services = {
    config: parseConfig(configFor(identity.file), 'holdfast.yaml'),
    store: async () => store,
    catalog: async () => catalog,
    repositoryDriver: async () => source.driver,
    scratchRoot: () => source.root,
  } as unknown as Services
  const activities = { ...createRetentionActivities(services), ...createVerifyActivities(services) }
  const { keep, transitions = [] } = await activities.planRetention({ source: 'orders' })
  expect(keep.find((point) => point.id === id)?.reasons).toContain('full: yearly 7')
  expect(transitions).toEqual([{ id, storageClass: 'GLACIER' }])
  const moved = await inActivity(() => activities.movePoints({ source: 'orders', transitions }))
  expect(moved).toMatchObject({ objects: manifest.artifacts.length, locked: 0 })

  await rm(source.store, { recursive: true })
  const point = { source: 'orders', id }
  const verify = () =>
    inActivity(() => activities.verifyPoint({ ...point, depth: 'full', keep: false, workflowId: 'w', runId: 'run' }))
  await expect(verify()).rejects.toMatchObject({ code: 'POINT_ARCHIVED' })
  await inActivity(() => activities.retrievePoint({ ...point, request: true }))
  expect(await inActivity(() => activities.retrievePoint({ ...point, request: false }))).toMatchObject({ remaining: 0 })
  expect(await verify()).toMatchObject({ ok: true, failures: [] })
  expect((await catalog.listVerifications('orders', id))[0]?.checks).toContainEqual(
    expect.objectContaining({ name: expect.stringContaining('orders of that year'), ok: true }),
  )
})
