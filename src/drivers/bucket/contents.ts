/** The interface through which a restore reads objects, whether they are stored in packs or in a `copyTo` bucket. */
import type { Origin } from './client.ts'
import type { Entry, Facts } from './entries.ts'
import type { Writing } from './put-object.ts'

/** Receives one object. It must consume the whole body before it resolves. */
export type Put = (entry: Facts, body: AsyncIterable<Buffer>) => Promise<void>

/** The bucket and key prefix that a restore writes to. */
export interface Into extends Writing {
  origin: Origin
  below: string
}

/**
 * The objects of one recovery point. In all methods, `entries` must be in index order, and `work` is a temporary directory that is removed
 * afterwards.
 */
export interface Contents {
  /** Downloads the index to `path`, replacing any existing file. */
  fetchIndex(path: string): Promise<void>
  extract(work: string, entries: AsyncIterable<Entry>, put: Put): Promise<void>
  /** Throws the errors that would otherwise interrupt a restore halfway. Does not write to the destination. */
  check(work: string, entries: AsyncIterable<Entry>): Promise<void>
  write(work: string, entries: AsyncIterable<Entry>, into: Into): Promise<void>
}
