/** Restore in place for Redis: restores selected graphs and ACL users, or delegates to `replace-server.ts` for the whole server. */
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import type { InPlaceRestore, DriverRestoreOptions } from '../driver.ts'
import { computeFingerprint, requireConfirmedServer } from './confirm.ts'
import { formatAddress, withServer } from './connect.ts'
import { createPartsRestore } from './live-parts.ts'
import { createServerRestore } from './live-whole.ts'
import { selectGraphs } from './parts.ts'
import { defaultRestoreDir, type RedisContext } from './work.ts'

export function createInPlaceRestore(work: RedisContext): InPlaceRestore {
  const selectStrategy = (choice: DriverRestoreOptions) =>
    choice.parts ? createPartsRestore(work, choice) : createServerRestore(work, choice)
  return {
    fingerprint: async () => {
      const server = await work.server()
      return withServer(server, (client) => computeFingerprint(client, formatAddress(server)))
    },
    async check(manifest, confirm, choice = {}) {
      requireValidOptions(manifest, choice)
      const server = await work.server()
      await withServer(server, async (client) => {
        await requireConfirmedServer(client, formatAddress(server), { manifest, confirm })
        await selectStrategy(choice).check(client, manifest)
      })
    },
    restoreAside: (context, manifest, source, place) =>
      selectStrategy(place?.choice ?? {}).restoreAside(context, manifest, source, place?.dir ?? defaultRestoreDir(work, manifest.id)),
    swap: (manifest, confirm, oid, filling) =>
      selectStrategy(filling?.choice ?? {}).swap(
        filling?.context ?? { signal: new AbortController().signal, onProgress: () => {} },
        { manifest, confirm },
        { oid, dir: filling?.dir ?? defaultRestoreDir(work, manifest.id) },
        filling?.source,
      ),
    removeAside: (manifest, place) =>
      selectStrategy(place?.choice ?? {}).removeAside(manifest, place?.dir ?? defaultRestoreDir(work, manifest.id)),
  }
}

function requireValidOptions(manifest: Manifest, choice: DriverRestoreOptions): void {
  if (choice.mode === 'upsert')
    throw new HoldfastError('INPUT_INVALID', 'Cannot use --mode upsert: a graph or a server is always replaced as a whole', {
      object: 'mode',
      next: 'use --mode empty or --mode replace',
    })
  if (choice.parts || choice.into !== undefined) selectGraphs(manifest, choice)
}
