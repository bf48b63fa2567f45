/** Decides the size of the parts of an upload, and how many parts are uploaded concurrently. */

const MIB = 1024 * 1024
const FIRST_PART_BYTES = 8 * MIB
/** Memory limit for all parts in flight. A larger part is uploaded alone. */
const MAX_IN_FLIGHT_BYTES = 64 * MIB
const MAX_PARTS_IN_FLIGHT = 4

/** Returns the size in bytes of a part, numbered from 1. Sizes grow every 500 parts, so that 10,000 parts hold about 0.8 TiB. */
export function getPartSize(number: number, least = 0, first = FIRST_PART_BYTES): number {
  return Math.max(least, first * (1 + Math.floor((number - 1) / 500)))
}

/** Returns how many parts of this size may be uploaded concurrently. */
export function getPartConcurrency(bytes: number): number {
  return Math.max(1, Math.min(MAX_PARTS_IN_FLIGHT, Math.floor(MAX_IN_FLIGHT_BYTES / bytes)))
}
