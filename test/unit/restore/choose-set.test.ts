/** Tests recovery set selection when repositories are lost, unresponsive or out of date. */
import { afterEach, expect, it, vi } from 'vitest'
import type { Services } from '../../../activities/runtime/services.ts'
import { createSetActivities } from '../../../activities/backup/sets.ts'
import { createMemoryStore } from '../../support/memory-store.ts'
import { catalogOn, stranger } from '../../support/catalog.ts'

afterEach(() => void vi.useRealTimers())

const record = (day: number, complete = true) => {
  const createdAt = `2026-01-0${day}T12:00:00Z`
  return { id: `2026010${day}_120000_all`, set: 'all', createdAt, complete, members: [] }
}
const [older, newer] = [record(1), record(2)]

type Listing = () => Promise<object[]>
const silent: Listing = () => new Promise(() => {})

function findSet(repositories: Record<string, Listing>, recoverySet?: string) {
  const services = {
    config: {
      sources: { orders: { repository: 'hot', replicas: ['dr'] } },
      sets: { all: { sources: ['orders'], order: 'dependency' } },
    },
    catalog: async (name: string) => ({ listSets: repositories[name] }),
  }
  return createSetActivities(services as unknown as Services).findSet({
    set: 'all',
    ...(recoverySet !== undefined && { recoverySet }),
  })
}

it('finds a recovery set in a replica repository if the primary hangs, and reports the unread repository', async () => {
  vi.useFakeTimers()
  const found = findSet({ hot: silent, dr: async () => [older] })
  await vi.advanceTimersByTimeAsync(60_000)
  await expect(found).resolves.toEqual({
    ...older,
    warnings: [
      {
        id: 'repository-unreadable',
        message:
          'Cannot read the repository hot, which may have a newer recovery set: the repository hot did not answer within 45 s',
      },
    ],
  })
})

it('selects the newest complete recovery set across all repositories', async () => {
  const repositories = { hot: async () => [older], dr: async () => [record(3, false), newer, older] }
  await expect(findSet(repositories)).resolves.toEqual(newer)
})

it('finds a recovery set by ID in any repository, and never substitutes a newer one', async () => {
  const gone = async () => Promise.reject(new Error('gone'))
  await expect(findSet({ hot: gone, dr: async () => [newer, older] }, older.id)).resolves.toEqual(older)
  await expect(findSet({ hot: gone, dr: async () => [newer] }, older.id)).rejects.toThrow('gone')
  const none = { code: 'NOT_FOUND', object: older.id }
  await expect(findSet({ hot: async () => [], dr: async () => [newer] }, older.id)).rejects.toMatchObject(none)
})

it('skips an invalid set record with a warning, and fails only if no valid record matches', async () => {
  const store = createMemoryStore()
  const fields = {
    format: 'holdfast/v1',
    type: 'set',
    completedAt: newer.createdAt,
    workflowId: 'w',
    runId: 'r',
  } as const
  await catalogOn(store).publishSet({ ...fields, ...older, members: [], checks: [] })
  await catalogOn(store, stranger).publishSet({ ...fields, ...newer, members: [], checks: [] })
  const repositories = { hot: catalogOn(store).listSets, dr: async () => [] }
  await expect(findSet(repositories)).resolves.toMatchObject({
    id: older.id,
    warnings: [{ message: expect.stringContaining(newer.id) }],
  })
  await expect(findSet(repositories, older.id)).resolves.toMatchObject({ id: older.id })
  await expect(findSet(repositories, newer.id)).rejects.toMatchObject({ code: 'SIGNATURE_INVALID' })
})
