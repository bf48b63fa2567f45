import { HoldfastError } from '../../core/errors.ts'
import type { VerificationCheck, Manifest } from '../../core/records.ts'
import { requireConfirmed } from '../common/confirm.ts'
import type { DriverContext, InPlaceCommitContext, InPlaceRestore, InPlaceCommitResult } from '../driver.ts'
import type { CommandRunner } from './call.ts'
import { destroyInstance, runRestoreCommand, restoreScratch } from './restore.ts'
import { verify } from './verify.ts'

/**
 * Creates the in-place restore, which first restores and verifies the recovery point in a scratch directory. Returns undefined if the
 * source has no `fingerprint` command to identify the live store.
 */
export function createInPlaceRestore(runner: CommandRunner): InPlaceRestore | undefined {
  if (!runner.config.commands.fingerprint) return undefined
  return {
    fingerprint: () => getStoreFingerprint(runner),
    check: (manifest, confirm) => requireConfirmedStore(runner, manifest, confirm),
    async restoreAside(context, manifest, source, place) {
      if (!place)
        throw new HoldfastError('UNEXPECTED', 'a restore in place needs a folder to check the recovery point in', { object: runner.source })
      const { target, bytes } = await restoreScratch(runner, context, manifest, source, place.dir)
      try {
        await requireChecksPassed(
          await verify(runner, context, manifest, { target: 'scratch', dir: target.dir }, { depth: 'full', assertions: [] }),
          manifest,
          'restored to a test folder',
        )
      } finally {
        await destroyInstance(runner, place.dir)
      }
      return { database: runner.source, bytes }
    },
    swap: (manifest, confirm, _oid, filling) => restoreOverLiveStore(runner, manifest, confirm, filling),
    removeAside: async (_manifest, place) => place && destroyInstance(runner, place.dir),
  }
}

/**
 * Returns the first output line of the `fingerprint` command. It identifies the store and must not depend on the contents, so that a
 * restore does not change it.
 */
async function getStoreFingerprint(runner: CommandRunner): Promise<string> {
  const result = await runner.call('fingerprint', { target: 'live' }, {})
  const line = result?.stdout.trim().split('\n')[0] ?? ''
  if (line !== '') return line
  throw new HoldfastError('SOURCE_UNFIT', `Cannot identify ${runner.source}: its fingerprint command printed nothing`, {
    object: runner.source,
    next: 'make it print one line that identifies the store',
  })
}

async function requireConfirmedStore(runner: CommandRunner, manifest: Manifest, confirm: string): Promise<void> {
  const target = `the live store of ${runner.source} has`
  requireConfirmed(manifest, confirm, { fingerprint: await getStoreFingerprint(runner), target, meaning: 'this is the store to replace' })
}

/** Restores over the live store and verifies the result. A retry runs the `restore` command again, so that command must be idempotent. */
async function restoreOverLiveStore(
  runner: CommandRunner,
  manifest: Manifest,
  confirm: string,
  filling?: InPlaceCommitContext,
): Promise<InPlaceCommitResult> {
  if (!filling) throw new HoldfastError('UNEXPECTED', 'a restore in place needs the data of the recovery point', { object: runner.source })
  const { context, source } = filling
  await requireConfirmedStore(runner, manifest, confirm)
  await runRestoreCommand(runner, context, manifest, source, { target: 'live' })
  await requireChecksPassed(await verifyLiveStore(runner, context, manifest), manifest, 'restored in place')
  return { database: runner.source, notes: ['the old data is only in the safety backup'] }
}

const verifyLiveStore = (runner: CommandRunner, context: DriverContext, manifest: Manifest) =>
  verify(runner, context, manifest, { target: 'live' }, { depth: 'restore', assertions: [] })

function requireChecksPassed(assertions: VerificationCheck[], manifest: Manifest, where: string): void {
  const failed = assertions.filter(({ ok }) => !ok)
  if (failed.length === 0) return
  const descriptions = failed.slice(0, 5).map(({ name, expected, actual }) => `${name}: expected ${expected}, found ${actual}`)
  throw new HoldfastError('VERIFY_FAILED', `${manifest.id} ${where} failed its checks: ${descriptions.join('; ')}`, {
    object: `${manifest.source}/${manifest.id}`,
  })
}
