/**
 * Tests a restore in place on a real failover group: the primary is replaced, and the standby follows it.
 * The same group is first used to test abandoned backups.
 */
import { readdir, rm } from 'node:fs/promises'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { formatErrorChain } from '../../scripts/error-chain.ts'
import type { PairSite } from '../../scripts/toolbox/pair.ts'
import { OS_USER } from '../../scripts/toolbox/postgres.ts'
import type { RunCompletion } from '../../src/contract/updates-and-signals.ts'
import type { BackupResult, RestoreReport, RetentionReport } from '../../src/contract/results.ts'
import { HoldfastError } from '../../src/core/errors.ts'
import { warningsOf } from '../support/warnings.ts'
import { openStanza } from '../../src/drivers/postgres-physical/pgbackrest/stanza.ts'
import { stopProcessesIn } from '../../src/util/process/find-processes.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { ownSettings } from '../support/failback.ts'
import { ALL_ROLES, createPairSource, type PairSource } from '../support/pair-source.ts'
import { awaitFailureDetails } from '../support/workflows/source.ts'

let source: PairSource
let east: PairSite
let west: PairSite
let point: string
let systemId: string
beforeAll(async () => {
  source = await createPairSource()
  east = source.pair.primary
  west = source.pair.standby
  await ownSettings(source.pair)
  systemId = String((await east.query('select system_identifier::text as id from pg_control_system()'))[0]?.['id'])
  await east.query("create table notes (note text primary key); insert into notes values ('before')")
  point = (await source.served(ALL_ROLES, () => source.run<{ id: string }>('backup', { source: 'shop', kind: 'full' })))
    .id
}, 240_000)
afterAll(() => source?.destroy())

// A backup that fails after pgBackRest has finished must leave no backup there. A recovery point is not deleted while
// another pgBackRest backup depends on it.
describe('abandoned backups', () => {
  const engine = () => openStanza({ pgbackrestConfig: source.configFile, stanza: 'shop', osUser: OS_USER })
  const labels = async () => (await engine().info()).backups.map(({ label }) => label)
  const points = async () => (await source.services.catalog('hot')).listPoints('shop')
  const backup = (kind: string) => source.run<BackupResult>('backup', { source: 'shop', kind })

  it('keeps a recovery point that an uncataloged backup depends on, and names that backup', async () => {
    await source.served(ALL_ROLES, async () => {
      const id = point
      const { label } = (await points()).find((one) => one.id === id) ?? {}
      const stranger = await engine().backup('incremental', 'stranger', {
        signal: new AbortController().signal,
        onProgress: () => {},
      })
      const report = await source.run<RetentionReport>('deleteRecoveryPoint', {
        source: 'shop',
        recoveryPoint: id,
        confirm: id,
        requestedBy: 'ana',
      })
      expect(report).toMatchObject({ withDependents: [{ id, dependents: [stranger.label] }], locked: [], held: [] })
      expect((await points()).map((one) => one.id)).toContain(id)
      expect(await labels()).toContain(label)
    })
  })

  it('takes a full backup instead of basing an incremental backup on an uncataloged one', async () => {
    await source.served(ALL_ROLES, async () => {
      const taken = await backup('incremental')
      expect(warningsOf(taken).join()).toMatch(/full backup was taken/)
      expect((await points()).find(({ id }) => id === taken.id)).toMatchObject({ parents: [] })
      expect((await engine().info()).backups.at(-1)).toMatchObject({ type: 'full', pointId: taken.id })
    })
  })

  it('a backup that cannot be published leaves no recovery point and no pgBackRest backup', async () => {
    await source.served(ALL_ROLES, async () => {
      const before = { labels: await labels(), points: await points() }
      // Publishing is the first step that reads this setting, and it runs after pgBackRest has finished.
      const shop = source.config.sources['shop']
      const refuse = () => {
        throw new HoldfastError('INTEGRITY', 'cannot publish')
      }
      Object.defineProperty(shop, 'shrinkThreshold', { get: refuse, enumerable: false })
      const end = await awaitFailureDetails(backup('full')).finally(() =>
        Object.defineProperty(shop, 'shrinkThreshold', { value: '50%', enumerable: true }),
      )
      expect(end).toMatchObject({ code: 'INTEGRITY' })
      expect(await labels()).toEqual(before.labels)
      expect(await points()).toEqual(before.points)
    })
  })
})

const restoreInPlace = (input: object) =>
  source.served(ALL_ROLES, () =>
    source.run<RestoreReport & RunCompletion>('restore', {
      source: 'shop',
      recoveryPoint: point,
      inPlace: true,
      safetyBackup: false,
      requestedBy: 'ana',
      ...input,
    }),
  )
const notes = async (site: PairSite) =>
  (await site.query('select note from notes order by 1')).map(({ note }) => String(note))
const waitForStandbyNotes = (wanted: string[]) =>
  until(async () => (await notes(west).catch(() => [])).join() === wanted.join(), {
    timeoutMs: 60_000,
    everyMs: 250,
    label: 'the standby to have it',
  })
const listLeftoverDataDirs = async ({ dir }: PairSite) =>
  (await readdir(dir)).filter((name) => /^data\..*(rewind|rebuild)/.test(name))

it('restores both sites to the recovery point, and replication resumes', async () => {
  await east.query("insert into notes values ('after')")
  await waitForStandbyNotes(['after', 'before'])
  const confirm = `east:${east.config.dataDir}:${systemId}`
  const report = await restoreInPlace({ confirm })
  expect(report.notes?.join()).toContain('west streams from east again')
  expect(report).toMatchObject({ outcome: 'success', keptAs: `${east.config.dataDir}.before-${point}` })
  expect(await notes(east)).toEqual(['before'])
  await waitForStandbyNotes(['before'])
  await east.query("insert into notes values ('since')")
  await waitForStandbyNotes(['before', 'since'])
  expect(await listLeftoverDataDirs(west)).toEqual([])
}, 240_000)

const destroySiteData = async (site: PairSite) => {
  await site.supervise('stop')
  await stopProcessesIn(site.config.dataDir)
  await rm(site.config.dataDir, { recursive: true })
}

it('refuses to restore while only the standby has data, and restores both sites once both are lost', async () => {
  await source.services.driver('shop').then((driver) => driver.pointInTime?.switchWal?.())
  await destroySiteData(east)
  const refusal = await restoreInPlace({
    target: { endOfLog: true },
    confirm: `east:${east.config.dataDir}:absent`,
  }).catch((error: unknown) => formatErrorChain(error))
  expect(refusal).toContain('west may have data that no archive has')
  expect(await notes(west)).toEqual(['before', 'since'])
  await destroySiteData(west)
  const report = await restoreInPlace({ target: { endOfLog: true }, confirm: `east:${east.config.dataDir}:absent` })
  expect(report.notes?.join()).toContain('west streams from east again, by reclone')
  expect(report.outcome).toBe('success')
  expect(await notes(east)).toEqual(['before', 'since'])
  await waitForStandbyNotes(['before', 'since'])
}, 240_000)
