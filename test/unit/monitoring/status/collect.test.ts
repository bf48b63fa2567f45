import { expect, it } from 'vitest'
import type { Catalog } from '../../../../src/repository/catalog/catalog.ts'
import { HoldfastError } from '../../../../src/core/errors.ts'
import { createOverviewCollector } from '../../../../src/monitoring/status/collect.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'
import { addPoint, catalogOn } from '../../../support/catalog.ts'
import { configOf } from '../../../support/notifications.ts'

it('an unreachable repository does not hide the sources in other repositories', async () => {
  const config = configOf(
    '{}',
    '{ orders: { driver: files, root: /etc, repository: hot }, users: { driver: files, root: /etc, repository: dr } }',
  )
  const store = createMemoryStore()
  await addPoint(store, '20260115_120000_manual', { source: 'users' })
  const gone = new HoldfastError('STORE_UNREACHABLE', 'hot is gone')
  const catalog = async (name: string): Promise<Catalog> => {
    if (name === 'hot') throw gone
    return catalogOn(store)
  }
  const client = async () => {
    throw new HoldfastError('TEMPORAL_UNREACHABLE', 'nobody is there')
  }
  const services = { catalog, repositoryDriver: async () => ({}) }
  const { sources, unreachable, problems, repositories } = await createOverviewCollector({ config, services, client })()
  expect(sources.map(({ source, health, isUnknown = false, points }) => [source, health, isUnknown, points])).toEqual([
    ['orders', 'unknown', true, 0],
    ['users', 'unverified', false, 1],
  ])
  expect(unreachable).toEqual({ hot: 'hot is gone' })
  expect(problems).toEqual([])
  expect(repositories.map(({ repository }) => repository)).not.toContain('hot')
})

it('an empty mount point is reported as the wrong repository, not as a source without backups', async () => {
  const checkRepositoryId = async () => {
    throw new HoldfastError('REPOSITORY_MISMATCH', 'it has no repository ID')
  }
  const catalog = async (name: string) => ({
    ...catalogOn(createMemoryStore()),
    ...(name === 'hot' && { checkRepositoryId }),
  })
  const client = async () => {
    throw new HoldfastError('TEMPORAL_UNREACHABLE', 'nobody is there')
  }
  const { reasons } = await createOverviewCollector({
    config: configOf('{}'),
    services: { catalog, repositoryDriver: async () => ({}) },
    client,
  })()
  expect(reasons.map(({ code }) => code)).toEqual(['repositoryMismatch', 'temporalUnreachable'])
})
