/** The interface through which a restore reads objects, whether they are stored in packs or in a `copyTo` bucket. */
import type { BucketAccess } from './client.ts'
import type { ObjectIndexEntry, BucketObjectInfo } from './object-index.ts'
import type { ObjectWriteOptions } from './write-object.ts'

/** Receives one object. It must consume the whole body before it resolves. */
export type ObjectConsumer = (entry: BucketObjectInfo, body: AsyncIterable<Buffer>) => Promise<void>

/** The bucket and key prefix that a restore writes to. */
export interface ObjectWriteTarget extends ObjectWriteOptions {
  origin: BucketAccess
  below: string
}

/**
 * The objects of one recovery point. In all methods, `entries` must be in index order, and `work` is a temporary directory that is removed
 * afterwards.
 */
export interface ObjectSource {
  /** Downloads the index to `path`, replacing any existing file. */
  fetchIndex(path: string): Promise<void>
  extract(work: string, entries: AsyncIterable<ObjectIndexEntry>, put: ObjectConsumer): Promise<void>
  /** Throws the errors that would otherwise interrupt a restore halfway. Does not write to the destination. */
  check(work: string, entries: AsyncIterable<ObjectIndexEntry>): Promise<void>
  write(work: string, entries: AsyncIterable<ObjectIndexEntry>, into: ObjectWriteTarget): Promise<void>
}
