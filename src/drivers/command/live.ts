import { HoldfastError } from '../../core/errors.ts'
import type { Assertion, Manifest } from '../../core/records.ts'
import { requireConfirmed } from '../common/confirm.ts'
import type { DriverContext, Filling, LiveRestore, Swapped } from '../driver.ts'
import type { Caller } from './call.ts'
import { destroy, feed, restoreScratch } from './restore.ts'
import { verify } from './verify.ts'

/**
 * Creates the in-place restore, which first restores and verifies the recovery point in a scratch directory. Returns undefined if the
 * source has no `fingerprint` command to identify the live store.
 */
export function createLive(caller: Caller): LiveRestore | undefined {
  if (!caller.config.commands.fingerprint) return undefined
  return {
    fingerprint: () => fingerprintOf(caller),
    check: (manifest, confirm) => requireStore(caller, manifest, confirm),
    async restoreAside(context, manifest, source, place) {
      if (!place)
        throw new HoldfastError('UNEXPECTED', 'a restore in place needs a folder to check the recovery point in', { object: caller.source })
      const { target, bytes } = await restoreScratch(caller, context, manifest, source, place.dir)
      try {
        await requireSound(
          await verify(caller, context, manifest, { target: 'scratch', dir: target.dir }, { depth: 'full', assertions: [] }),
          manifest,
          'restored to a test folder',
        )
      } finally {
        await destroy(caller, place.dir)
      }
      return { database: caller.source, bytes }
    },
    swap: (manifest, confirm, _oid, filling) => swap(caller, manifest, confirm, filling),
    removeAside: async (_manifest, place) => place && destroy(caller, place.dir),
  }
}

/**
 * Returns the first output line of the `fingerprint` command. It identifies the store and must not depend on the contents, so that a
 * restore does not change it.
 */
async function fingerprintOf(caller: Caller): Promise<string> {
  const said = await caller.call('fingerprint', { target: 'live' }, {})
  const line = said?.stdout.trim().split('\n')[0] ?? ''
  if (line !== '') return line
  throw new HoldfastError('SOURCE_UNFIT', `Cannot identify ${caller.source}: its fingerprint command printed nothing`, {
    object: caller.source,
    next: 'make it print one line that identifies the store',
  })
}

async function requireStore(caller: Caller, manifest: Manifest, confirm: string): Promise<void> {
  const target = `the live store of ${caller.source} has`
  requireConfirmed(manifest, confirm, { fingerprint: await fingerprintOf(caller), target, meaning: 'this is the store to replace' })
}

/** Restores over the live store and verifies the result. A retry runs the `restore` command again, so that command must be idempotent. */
async function swap(caller: Caller, manifest: Manifest, confirm: string, filling?: Filling): Promise<Swapped> {
  if (!filling) throw new HoldfastError('UNEXPECTED', 'a restore in place needs the data of the recovery point', { object: caller.source })
  const { context, source } = filling
  await requireStore(caller, manifest, confirm)
  await feed(caller, context, manifest, source, { target: 'live' })
  await requireSound(await lookAtLive(caller, context, manifest), manifest, 'restored in place')
  return { database: caller.source, notes: ['the old data is only in the safety backup'] }
}

const lookAtLive = (caller: Caller, context: DriverContext, manifest: Manifest) =>
  verify(caller, context, manifest, { target: 'live' }, { depth: 'restore', assertions: [] })

function requireSound(assertions: Assertion[], manifest: Manifest, where: string): void {
  const red = assertions.filter(({ ok }) => !ok)
  if (red.length === 0) return
  const said = red.slice(0, 5).map(({ name, expected, actual }) => `${name}: expected ${expected}, found ${actual}`)
  throw new HoldfastError('VERIFY_FAILED', `${manifest.id} ${where} failed its checks: ${said.join('; ')}`, {
    object: `${manifest.source}/${manifest.id}`,
  })
}
