/**
 * Defines what a process remembers about a repository between operations, so that it does not read unchanged records
 * again.
 */
import type { AuditRecord } from '../../core/records/audit-record.ts'
import type { PointSummary } from '../../core/records/schemas.ts'
import { createSemaphore, type Semaphore } from '../../util/concurrency/semaphore.ts'
import type { IndexEntry, IndexGeneration } from './index-cache.ts'
import type { SourceObjects } from './layout.ts'
import type { CatalogContext, CatalogProblem } from './signed-records.ts'

/** A catalog context with an optional cache. A cache belongs to one repository and one set of trusted keys. */
export interface CachingContext extends CatalogContext {
  cache?: CatalogCache
}

export interface CatalogCache {
  /** The latest listing of each source. A new listing reuses its summaries if their fingerprints are unchanged. */
  sources: Map<string, CachedSource>
  index?: IndexGeneration
  /** The latest records of each writer's audit chain, oldest first. */
  auditTails: Map<string, AuditLink[]>
  /** The number of a record near the end of each long audit chain, by writer. */
  lateAuditRecords: Map<string, number>
  /** The missing audit records whose loss an operator has accepted. */
  acceptedAuditGaps: Set<string>
  /** Serializes the appends to the audit log. Concurrent appends would compete for the same number. */
  auditLock: Semaphore
  /**
   * The latest listing that `listRecentPoints` has started. `startedAt` is `performance.now()`. `done` is false if it
   * failed.
   */
  sharedListing?: { startedAt: number; done: Promise<boolean> }
  poll?: PollState
  pendingPoll?: Promise<void>
}

export const createCatalogCache = (): CatalogCache => ({
  sources: new Map(),
  auditTails: new Map(),
  lateAuditRecords: new Map(),
  acceptedAuditGaps: new Set(),
  auditLock: createSemaphore(1),
})

export interface CachedSource {
  /** When the listing began, as `performance.now()`. */
  startedAt: number
  /** The recovery points by ID. */
  points: Map<string, CachedPoint>
  /** The IDs that running backups have reserved. */
  reserved: Set<string>
}

export interface CachedPoint {
  /** A hash that changes whenever a record of the recovery point changes. */
  fingerprint: string
  /** Absent if the manifest is invalid. */
  entry?: IndexEntry
  problems: CatalogProblem[]
  /** The keys of the listed manifest, verifications, holds and key rotations, including invalid ones. */
  keys?: string[]
  storageClasses?: PointSummary['storageClasses']
}

/** A stored audit record. If it is invalid, `problem` is set instead of `record`. */
export interface AuditLink {
  key: string
  number: number
  digest: string
  record?: AuditRecord
  problem?: string
  /** True if the record is intact, and `problem` says that it needs a newer version. */
  needsUpgrade?: boolean
}

/** The progress of `pollCatalog`. */
export interface PollState {
  /** The minute of the last successful poll, counted from the epoch. */
  minute: number
  /** The minute in which the last pass began. */
  passMinute?: number
  /** The minute in which the stored index was last checked. */
  indexMinute: number
  /** The time of the last announced change of each source that a listing has covered. */
  changedAt: Map<string, string>
  /**
   * The pass over the repository that is in progress. `partial` has the objects of the source that continues on the
   * next page.
   */
  pass?: { startedAt: number; lastKey?: string; partial?: SourceObjects }
}
