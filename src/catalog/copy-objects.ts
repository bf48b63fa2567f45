/** Copies stored objects unchanged between repositories and checks them against the manifest in transit. */
import { HoldfastError } from '../core/errors.ts'
import type { Artifact } from '../core/records.ts'
import type { Progress } from '../drivers/driver.ts'
import type { Bandwidth } from '../pipeline/bandwidth.ts'
import { download, requireStored } from '../pipeline/download.ts'
import { uploadStream } from '../pipeline/upload.ts'
import type { Reader, Store } from '../storage/store.ts'
import { mapConcurrently } from './concurrent.ts'

/** Options for replicating objects. */
export interface SendOptions {
  signal?: AbortSignal
  /** Bandwidth limit of the destination repository. */
  bandwidth?: Bandwidth | undefined
  onProgress?(progress: Progress): void
  /**
   * If true, reads objects that already exist at the destination. A damaged object can have the right size, and even the right stored
   * checksum.
   */
  again?: boolean
  /** Returns true if the object belongs to an already published replica. This avoids reading a shared object for every recovery point. */
  isPublished?(key: string): boolean
}

export interface Sent {
  objects: number
  bytes: number
}

/** Objects up to this size are copied concurrently, because request latency dominates. One larger object saturates the network alone. */
const SMALL = 1024 * 1024

/**
 * Copies the artifacts that the destination lacks, and replaces damaged ones.
 *
 * @returns The number of objects and bytes that were transferred.
 * @throws INTEGRITY if an object in `from` does not match its artifact entry.
 * @throws OBJECT_LOCKED if the destination has a different, locked object at the key.
 */
export async function sendObjects(from: Reader, to: Store, artifacts: readonly Artifact[], options: SendOptions): Promise<Sent> {
  const sent: Sent = { objects: 0, bytes: 0 }
  const totalBytes = artifacts.reduce((sum, { storedBytes }) => sum + storedBytes, 0)
  let done = 0
  const say = (bytes: number) => options.onProgress?.({ phase: 'copy', bytes: done + bytes, totalBytes })
  const send = async (artifact: Artifact) => {
    if (await sendObject(from, to, artifact, { ...options, onStored: ({ bytes }) => say(bytes) })) {
      sent.objects += 1
      sent.bytes += artifact.storedBytes
    }
    done += artifact.storedBytes
    say(0)
  }
  await mapConcurrently(
    artifacts.filter(({ storedBytes }) => storedBytes <= SMALL),
    send,
  )
  for (const artifact of artifacts.filter(({ storedBytes }) => storedBytes > SMALL)) await send(artifact)
  return sent
}

type ObjectOptions = SendOptions & { onStored(stored: { bytes: number }): void }

/** Returns false if the destination already had the object. The upload completes only after the digest was checked. */
async function sendObject(from: Reader, to: Store, artifact: Artifact, options: ObjectOptions, tries = 2): Promise<boolean> {
  const { signal, bandwidth, onStored } = options
  if (await isThere(to, artifact, options)) return false
  await requireStored(from, artifact)
  const { stream } = download(from, artifact, { ...(signal && { signal }) })
  try {
    const { storeCrc32 } = await uploadStream(to, artifact.key, stream, { ...(signal && { signal }), bandwidth, onStored })
    const { storeChecksum } = artifact
    if (storeChecksum && storeCrc32 && storeChecksum.value !== storeCrc32)
      throw new HoldfastError(
        'INTEGRITY',
        `${to.name} has ${artifact.key} with the checksum ${storeCrc32}, but its manifest says ${storeChecksum.value}`,
        {
          object: artifact.key,
        },
      )
    return true
  } catch (error) {
    // A stale attempt has uploaded the object in the meantime.
    if (tries > 1 && error instanceof HoldfastError && error.code === 'STORE_CONFLICT')
      return sendObject(from, to, artifact, options, tries - 1)
    throw error
  }
}

/**
 * Returns true if the destination has an intact copy, and deletes a damaged one. Damaged copies are expected only in unpublished replicas
 * and after a failed verification.
 */
async function isThere(to: Store, artifact: Artifact, options: SendOptions): Promise<boolean> {
  const found = await to.head(artifact.key)
  if (!found) return false
  if (await isSame(to, artifact, found, options)) return true
  if ((await to.delete(artifact.key)) !== 'locked') return false
  throw new HoldfastError('OBJECT_LOCKED', `Cannot copy ${artifact.key} to ${to.name}: a different object is there, and it is locked`, {
    object: artifact.key,
    next: 'wait until its lock ends; until then, restore from another repository',
  })
}

async function isSame(
  to: Store,
  artifact: Artifact,
  found: { size: number; crc32?: string },
  { signal, again = false, isPublished }: SendOptions,
): Promise<boolean> {
  if (found.size !== artifact.storedBytes) return false
  const compares = found.crc32 !== undefined && artifact.storeChecksum !== undefined
  if (compares && found.crc32 !== artifact.storeChecksum?.value) return false
  if (!again && (compares || isPublished?.(artifact.key))) return true
  try {
    for await (const chunk of download(to, artifact, { ...(signal && { signal }) }).stream) void chunk
    return true
  } catch (error) {
    if (error instanceof HoldfastError && error.code === 'INTEGRITY') return false
    throw error
  }
}
