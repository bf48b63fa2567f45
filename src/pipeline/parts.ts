/** How large the parts of an upload are, and how many of them may be in flight so that memory stays flat. */

const MIB = 1024 * 1024
const FIRST = 8 * MIB
/** Memory limit for all parts in flight. A larger part is uploaded alone. */
const IN_FLIGHT = 64 * MIB
const MOST = 4

/** Returns the size in bytes of a part, numbered from 1. Sizes grow every 500 parts, so that 10,000 parts hold about 0.8 TiB. */
export function partBytes(number: number, least = 0, first = FIRST): number {
  return Math.max(least, first * (1 + Math.floor((number - 1) / 500)))
}

/** Returns how many parts of this size may be uploaded concurrently. */
export function partsInFlight(bytes: number): number {
  return Math.max(1, Math.min(MOST, Math.floor(IN_FLIGHT / bytes)))
}
