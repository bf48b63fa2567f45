/**
 * Restores a bucket in place, or previews the changes. The restore checks the selected objects first, then writes the changed objects, and
 * finally deletes surplus keys.
 */
import { join } from 'node:path'
import { recordedSelection } from './selection.ts'
import { HoldfastError } from '../../core/errors.ts'
import { type ConfirmationPrompt, requireConfirmed } from '../common/confirm.ts'
import { createMarkedDir, removeMarkedDir } from '../common/own-folder.ts'
import type { InPlaceCommitContext, InPlaceRestore, DriverRestoreOptions } from '../driver.ts'
import { getBucketFingerprint, type BucketAccess, withBucket } from './client.ts'
import type { ObjectSource } from './contents.ts'
import { openObjectSource } from './contents-of.ts'
import { readIndexFile } from './indexed.ts'
import { resolveDestination, requireValidKeyLength, getConfirmationTarget } from './into.ts'
import { getIndexPath } from './places.ts'
import { applyRestore, requireEmpty } from './put-back.ts'
import { createRequestedKeys } from './selection.ts'
import { requireUnprotectedDestination } from './spared.ts'

export function createInPlaceRestore(origin: BucketAccess): InPlaceRestore {
  const fingerprint = (choice: DriverRestoreOptions = {}) => {
    const { origin: target, below } = getConfirmationTarget(origin, choice)
    return withBucket(target, (bucket) => getBucketFingerprint(target, bucket, below))
  }
  const describeConfirmation = async (choice: DriverRestoreOptions): Promise<ConfirmationPrompt> => {
    const { origin: target, below } = getConfirmationTarget(origin, choice)
    return {
      fingerprint: await fingerprint(choice),
      target: `the live bucket ${target.config.bucket}${below && ` below ${below}`} has`,
      meaning: 'this is the bucket to replace',
    }
  }
  return {
    fingerprint,
    async check(manifest, confirm, choice = {}, looking) {
      const context = looking?.context ?? { signal: new AbortController().signal, onProgress: () => {} }
      await requireUnprotectedDestination(origin, choice, context)
      requireConfirmed(manifest, confirm, await describeConfirmation(choice))
      await requireEmpty(origin, choice, context)
    },
    async restoreAside(context, manifest, source, place) {
      if (!place) throw missingWorkDirError(origin)
      try {
        await checkBeforeWriting(origin, openObjectSource(origin, { manifest, source, context }), place)
      } catch (error) {
        throw context.signal.aborted
          ? new HoldfastError('CANCELLED', 'reading the recovery point was cancelled', {
              object: `${manifest.source}/${manifest.id}`,
              cause: error,
            })
          : error
      } finally {
        await removeMarkedDir(place.dir)
      }
      return { database: place.choice.into ?? origin.config.bucket, bytes: manifest.sizeBytes }
    },
    async swap(manifest, confirm, _oid, filling?: InPlaceCommitContext) {
      if (!filling) throw missingWorkDirError(origin)
      const { context, dir, choice, source } = filling
      requireConfirmed(manifest, confirm, await describeConfirmation(choice))
      try {
        await createMarkedDir(dir)
        return await applyRestore(
          origin,
          openObjectSource(origin, { manifest, source, context }),
          context,
          dir,
          choice,
          recordedSelection(manifest),
        )
      } catch (error) {
        throw context.signal.aborted
          ? new HoldfastError('CANCELLED', `the restore into ${origin.config.bucket} was cancelled`, {
              object: origin.config.bucket,
              cause: error,
              next: 'start it again: it continues with the objects that still differ',
            })
          : error
      } finally {
        await removeMarkedDir(dir)
      }
    },
    removeAside: async (_manifest, place) => place && removeMarkedDir(place.dir),
  }
}

/**
 * Checks that all selected objects can be restored. A bucket cannot be staged and renamed, so corruption must be detected before the first
 * write.
 */
async function checkBeforeWriting(
  origin: BucketAccess,
  contents: ObjectSource,
  { dir, choice }: { dir: string; choice: DriverRestoreOptions },
): Promise<void> {
  await createMarkedDir(dir)
  await contents.fetchIndex(getIndexPath(dir))
  const [picks, to] = [createRequestedKeys(choice.parts), resolveDestination(origin, choice)]
  async function* chosen() {
    for await (const entry of readIndexFile(getIndexPath(dir))) {
      if (!picks.takes(entry.key)) continue
      requireValidKeyLength(to, entry)
      yield entry
    }
    picks.requireAll()
  }
  await contents.check(join(dir, 'lists'), chosen())
}

const missingWorkDirError = ({ wiring }: BucketAccess) =>
  new HoldfastError('UNEXPECTED', 'a restore into a bucket needs a folder for its lists', { object: wiring.source })
