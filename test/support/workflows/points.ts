/** Fixture: a source with a fake driver, and the real replication, verification, retention and restore activities. */
import { mkdir } from 'node:fs/promises'
import { createReplicationActivities } from '../../../activities/replicas/replicate.ts'
import { createVerifyActivities } from '../../../activities/verify/verify.ts'
import { createPitrActivities } from '../../../activities/restore/point-in-time.ts'
import { createRestoreActivities } from '../../../activities/restore/restore.ts'
import { createRetentionActivities } from '../../../activities/retention/prune-and-hold-points.ts'
import type { RepositoryDriver, Services } from '../../../activities/runtime/services.ts'
import { HoldfastError } from '../../../src/core/errors.ts'
import { newestFirst } from '../../../src/core/points/selection-rules.ts'
import { withFailureConversion } from './failing.ts'
import { sourceFakes } from './source.ts'
import type { Fakes } from './stage.ts'

export interface PointsSource {
  fakes: Fakes
  services: Services
  /** The contents of the artifacts that restores have read. */
  readonly restored: string[]
  /** Controls whether the WAL for point-in-time recovery exists. */
  readonly log: { there: boolean }
}

export function pointsSource(places: Pick<Services, 'config' | 'store' | 'catalog' | 'scratchRoot'>): PointsSource {
  const restored: string[] = []
  const log = { there: true }
  const driver = createFakeDriver(restored, log)
  const services = {
    ...places,
    repositoryDriver: async () => driver,
    limits: () => ({}),
  } as Partial<Services> as Services
  const real = {
    ...createReplicationActivities(services),
    ...createVerifyActivities(services),
    ...createRetentionActivities(services),
    ...createRestoreActivities(services),
    ...createPitrActivities(services),
  }
  const fakes = sourceFakes({ ...withFailureConversion(real as Fakes), listSources: async () => ['orders'] })
  return { fakes, services, restored, log }
}

function createFakeDriver(restored: string[], log: { there: boolean }): RepositoryDriver {
  const driver: Partial<RepositoryDriver> = {
    kind: 'files',
    restore: async (_, { artifacts }, source, { dir, to }) => {
      for (const artifact of artifacts)
        restored.push(String(Buffer.concat(await (await source.read(artifact)).toArray())))
      await mkdir(dir, { recursive: true })
      const stoppedAt = to && { time: to.time ?? '', paused: false }
      return {
        target: { kind: 'scratch', dir, connection: dir, database: 'orders' },
        bytes: 1,
        ...(stoppedAt && { stoppedAt }),
      }
    },
    requireOptions: () => {},
    pointInTime: {
      plan: async ({ time = '' }, manifests) => {
        if (!log.there) throw new HoldfastError('NOT_FOUND', 'there is no folder /srv/log')
        const base = manifests.filter(({ createdAt }) => createdAt <= time).sort(newestFirst)[0]
        if (!base) throw new HoldfastError('TARGET_OUT_OF_RANGE', `no point is as old as ${time}`)
        return { label: base.id, timeline: 1, pointId: base.id }
      },
    },
    verify: async () => [{ id: 'item', name: 'files', ok: true, expected: '1', actual: '1' }],
    destroy: async () => {},
  }
  return driver as RepositoryDriver
}
