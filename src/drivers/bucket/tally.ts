import { Blake3Hasher } from '@napi-rs/blake-hash'
import type { Inventory } from '../../core/records.ts'
import type { ObjectIndexEntry } from './entries.ts'

/** Accumulates the object count, total size and content digest for the manifest. Verification recomputes them from the restored objects. */
export function createObjectTotals() {
  const contents = new Blake3Hasher()
  return {
    objects: 0,
    bytes: 0,
    add(entry: ObjectIndexEntry) {
      this.objects += 1
      this.bytes += entry.size
      contents.update(formatDigestLine(entry))
    },
    facts(): Inventory[string] {
      return { count: this.objects, bytes: this.bytes, contents: contents.digest('hex') }
    },
  }
}

/**
 * Returns an object's input to the content digest: its key and size, plus its BLAKE3 hash or, in a `copyTo` bucket, its version ID and
 * ETag.
 */
export function formatDigestLine(
  entry: Pick<ObjectIndexEntry, 'key' | 'size'> & ({ blake3: string } | { at: { version: string; etag: string } }),
): string {
  const what = 'at' in entry ? [entry.at.version, entry.at.etag] : [entry.blake3]
  return `${JSON.stringify([entry.key, entry.size, ...what])}\n`
}
