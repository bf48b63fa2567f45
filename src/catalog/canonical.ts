/** One way to write a record as bytes (RFC 8785), so that a signature and a digest mean the same everywhere. */
import { blake3 } from '@napi-rs/blake-hash'
import canonicalize from 'canonicalize'

/**
 * Serializes a record as canonical JSON (RFC 8785), so that signatures and digests are reproducible.
 *
 * @throws TypeError if the value has no JSON representation.
 */
export function canonicalBytes(record: unknown): Buffer {
  const text = canonicalize(record)
  if (text === undefined) throw new TypeError('a record is JSON: objects, arrays, strings, finite numbers, true, false, null')
  return Buffer.from(text)
}

/** Returns the BLAKE3 digest as a hex string, the form used in all records. */
export function blake3Hex(bytes: Uint8Array): string {
  return blake3(bytes).toString('hex')
}
