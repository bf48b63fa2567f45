/** Helpers that turn a test pair of servers into sites for the failover code. */
import { POSTGRES_BIN } from '../../scripts/toolbox/postgres.ts'
import type { Pair, PairSite } from '../../scripts/toolbox/pair.ts'
import type { Site } from '../../src/failover/site.ts'

export const siteOf = (pair: Pair, side: PairSite, change: Partial<Site> = {}): Site => ({
  binDir: POSTGRES_BIN,
  ...side.config,
  name: side.name,
  database: pair.database,
  ...change,
})

/** Settings for a pair that writes WAL only when the test does, and does not fill new segments with zeros. */
export const QUIET = { autovacuum: 'off', wal_init_zero: 'off' }

/** Removes a quarter of the files that every backup, restore and rewind copies. `create database` uses template1. */
export async function dropTemplate0(primary: PairSite): Promise<void> {
  await primary.query('alter database template0 is_template false')
  await primary.query('drop database template0')
}

/** Returns a seeded pseudo-random generator of numbers from 0 to 1 (mulberry32). */
export function seeded(seed: number): () => number {
  let state = seed >>> 0
  return () => {
    state = (state + 0x6d2b79f5) >>> 0
    let mixed = Math.imul(state ^ (state >>> 15), state | 1)
    mixed ^= mixed + Math.imul(mixed ^ (mixed >>> 7), mixed | 61)
    return ((mixed ^ (mixed >>> 14)) >>> 0) / 4_294_967_296
  }
}
