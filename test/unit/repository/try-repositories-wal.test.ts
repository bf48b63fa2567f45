/** Tests that reading a corrupt WAL file falls back to a replica, and that other errors are propagated. */
import { expect, it } from 'vitest'
import { HoldfastError } from '../../../src/core/errors.ts'
import { createMemoryStore } from '../../support/memory-store.ts'
import type { FetchableWalArchive } from '../../../src/repository/wal/layout.ts'
import { verifier } from '../../support/catalog.ts'
import { readWalWithFallback } from '../../../src/repository/try-repositories.ts'

const createRepository = (replicaRepository?: string): FetchableWalArchive => ({
  archive: 'shop',
  store: createMemoryStore(),
  verifier,
  identityFile: undefined,
  ...(replicaRepository !== undefined && { replicaRepository }),
})
const own = {
  ...createRepository(),
  replicas: async () => [
    createRepository(),
    createRepository('away'),
    createRepository('empty'),
    createRepository('dr'),
  ],
}
const damaged = new HoldfastError('INTEGRITY', 'one is damaged')
const reading =
  (what: Record<string, string | undefined | Error>) =>
  async ({ replicaRepository = 'own' }: FetchableWalArchive) => {
    const found = what[replicaRepository]
    if (found instanceof Error) throw found
    return found
  }

it('does not fall back if the first repository returns the file or reports it as missing', async () => {
  expect(await readWalWithFallback(own, reading({ own: 'whole' }))).toEqual({ found: 'whole' })
  expect(await readWalWithFallback(own, reading({ dr: 'whole' }))).toEqual({ found: undefined })
})

it('reads a corrupt file from the first replica that has it, skipping unreachable and empty replicas', async () => {
  const away = new HoldfastError('STORE_UNREACHABLE', 'no answer')
  const { found, fallback } = await readWalWithFallback(own, reading({ own: damaged, away, dr: 'whole' }))
  expect(found).toBe('whole')
  expect(fallback).toMatchObject({ replica: { replicaRepository: 'dr' }, reason: 'one is damaged' })
})

it('throws the original error if no replica returns the file or there are no replicas', async () => {
  const other = new HoldfastError('INTEGRITY', 'another is damaged')
  await expect(readWalWithFallback(own, reading({ own: damaged, dr: other }))).rejects.toBe(damaged)
  await expect(readWalWithFallback(createRepository(), reading({ own: damaged, dr: 'whole' }))).rejects.toBe(damaged)
})

it('does not fall back on a wrong key, a cancellation or an unreachable store', async () => {
  for (const code of ['KEY_WRONG', 'CANCELLED', 'STORE_UNREACHABLE'] as const) {
    const error = new HoldfastError(code, 'trouble')
    await expect(readWalWithFallback(own, reading({ own: error, dr: 'whole' }))).rejects.toBe(error)
    if (code === 'CANCELLED')
      await expect(readWalWithFallback(own, reading({ own: damaged, away: error, dr: 'whole' }))).rejects.toBe(error)
  }
})
