/** Digests of what is compared. */
import { blake3 } from '@napi-rs/blake-hash'
import canonicalize from 'canonicalize'

/** Returns the hex BLAKE3 digest of a JSON value, independent of key order. */
export const digestJson = (value: unknown): string => blake3(Buffer.from(canonicalize(value) ?? '')).toString('hex')
