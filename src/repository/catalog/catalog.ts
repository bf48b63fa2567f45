/** The catalog API, which reads and writes the metadata stored with the recovery points of a repository (specified in FORMAT.md). */
import { errors, HoldfastError } from '../../core/errors.ts'
import type { PointKind } from '../../core/ids.ts'
import type { SetRecord } from '../../core/sets.ts'
import type { Hold, KeyRotationRecord, Manifest, PointSummary, VerificationRecord } from '../../core/records.ts'
import type { StoreReader, Store } from '../stores/store.ts'
import {
  appendAuditRecord,
  type AuditLogReport,
  type AuditLogHead,
  type NewAuditRecord,
  publishAuditHead,
  verifyAuditLog,
} from './audit-log.ts'
import {
  compareReplicas,
  type ReplicaState,
  type ReplicatedPoint,
  replicatePoint,
  type ReplicatePointOptions,
  replicateSets,
  replicateSourceAnnotations,
} from './replicate.ts'
import { manifestKey } from './layout.ts'
import { type PublishedManifest, type PublishOptions, publishManifest, readManifest } from './manifests.ts'
import {
  addHold,
  addKeyRotation,
  appendVerification,
  createRotatedHeaderLookup,
  findCommonRecipients,
  listHolds,
  listKeyRotations,
  listVerifications,
} from './annotations.ts'
import type { RotatedHeaderLookup } from '../stream/rotated-header.ts'
import { type CatalogContext, requireSigner } from './signed-records.ts'
import { deletePoint, discardUnpublished, type DeletionResult } from './delete.ts'
import { reserveId } from './pending-backup.ts'
import { listSets, publishSet } from './recovery-sets.ts'
import { deleteAttemptLeftovers, type SweepOptions, sweepOrphans, type SweepResult } from './orphans.ts'
import { rebuildIndex, type ListingCache, type CatalogListing, listCatalog } from './list.ts'

/** Operations on the recovery points, recovery sets and audit log of one repository. */
export interface Catalog {
  /** Throws REPOSITORY_MISMATCH unless this is the configured repository. Call it before deciding from a listing what to write. */
  checkRepositoryId(): Promise<void>
  /**
   * Reserves an unused recovery point ID for the time `at`, until it is published or discarded. A retry by the same owner gets the same ID.
   */
  reserveId(source: string, kind: PointKind, at: Date, owner?: string): Promise<string>
  /** Checks that all artifacts are stored, then makes the recovery point visible. The last step of a backup; idempotent within a run. */
  publishManifest(manifest: Manifest, options?: PublishOptions): Promise<PublishedManifest>
  /** Reads and validates a manifest. Throws NOT_FOUND, SIGNATURE_INVALID or INTEGRITY. */
  readManifest(source: string, id: string): Promise<PublishedManifest>
  /** Like `readManifest`, but returns undefined if the manifest is missing. */
  findManifest(source: string, id: string): Promise<Manifest | undefined>
  hasManifest(source: string, id: string): Promise<boolean>
  /** Lists the recovery points that have a valid manifest, sorted by source and then oldest first. */
  listPoints(source?: string): Promise<PointSummary[]>
  /** Like `listPoints`, and also reports invalid records. With the cache of an earlier call, it reads only changed records. */
  survey(source?: string, seen?: ListingCache): Promise<CatalogListing>
  /** Reads every record again and writes a new index generation. */
  rebuildIndex(): Promise<CatalogListing>
  appendVerification(verification: VerificationRecord): Promise<string>
  listVerifications(source: string, id: string): Promise<VerificationRecord[]>
  addHold(hold: Hold): Promise<string>
  holdsOf(source: string, id: string): Promise<Hold[]>
  /** Stores a key rotation annotation, which lets its recipients decrypt the recovery point too. */
  addKeys(note: KeyRotationRecord): Promise<string>
  keysOf(source: string, id: string): Promise<KeyRotationRecord[]>
  /** Returns the recipients that can decrypt the whole recovery point, including objects shared with its parents. */
  readersOf(manifest: Manifest): Promise<string[]>
  /** Returns a lookup for rotated age headers. It caches annotations, so create a new lookup for each read operation. */
  headers(): RotatedHeaderLookup
  deletePoint(source: string, id: string): Promise<DeletionResult>
  discard(source: string, id: string): Promise<DeletionResult>
  /** Deletes leftovers of failed attempts after the backup was published or discarded. Does nothing while the backup is running. */
  settle(source: string, id: string): Promise<DeletionResult>
  sweepOrphans(source: string, options: SweepOptions): Promise<SweepResult>
  /** Replicates a recovery point byte for byte to another store. Idempotent. Its parents must be replicated first. */
  replicatePoint(to: Store, source: string, id: string, options?: ReplicatePointOptions): Promise<ReplicatedPoint>
  /** Lists the recovery points that have a replica in `to`, with the annotations that each replica lacks. */
  compareCopies(to: Store, source: string): Promise<ReplicaState[]>
  /** Replicates missing annotations and recovery set records. Returns an error message for each invalid record that was skipped. */
  replicateAnnotations(to: Store, source: string): Promise<string[]>
  /** Stores the record of a recovery set. Idempotent within a run. */
  publishSet(record: SetRecord): Promise<void>
  /** Lists recovery sets, newest first, optionally filtered by set name. */
  listSets(set?: string): Promise<SetRecord[]>
  /** Appends a record to the writer's audit log and returns its sequence number. */
  appendAuditRecord(writer: string, audit: NewAuditRecord): Promise<number>
  verifyAuditLog(writer: string, headsIn?: StoreReader): Promise<AuditLogReport>
  publishHead(writer: string, elsewhere: Store): Promise<AuditLogHead>
}

/** Creates the catalog of a repository. Without a signer, operations that sign a record throw. */
export function createCatalog(context: CatalogContext): Catalog {
  const { store } = context
  const hasManifest = async (source: string, id: string) => (await store.head(manifestKey(source, id))) !== undefined
  return {
    hasManifest,
    checkRepositoryId: async () => store.checkId?.(),
    async reserveId(source, kind, at, owner) {
      // A backup that cannot sign its manifest fails here, before it reads the source.
      requireSigner(context)
      return reserveId(context, source, kind, at, owner)
    },
    publishManifest: (manifest, options) => publishManifest(context, manifest, options),
    readManifest: (source, id) =>
      readManifest(context, source, id).catch((error: unknown) => {
        throw explainMissingPoint(error, source, id)
      }),
    findManifest: async (source, id) => ((await hasManifest(source, id)) ? (await readManifest(context, source, id)).manifest : undefined),
    listPoints: async (source) => (await listCatalog(context, source)).points,
    survey: (source, seen) => listCatalog(context, source, seen),
    rebuildIndex: () => rebuildIndex(context),
    appendVerification: (verification) => appendVerification(context, verification),
    listVerifications: (source, id) => listVerifications(context, source, id),
    addHold: (hold) => addHold(context, hold),
    holdsOf: (source, id) => listHolds(context, source, id),
    addKeys: (note) => addKeyRotation(context, note),
    keysOf: (source, id) => listKeyRotations(context, source, id),
    readersOf: (manifest) => findCommonRecipients(context, manifest),
    headers: () => createRotatedHeaderLookup(context),
    deletePoint: (source, id) => deletePoint(context, source, id),
    discard: (source, id) => discardUnpublished(context, source, id),
    settle: (source, id) => deleteAttemptLeftovers(context, source, id),
    sweepOrphans: (source, options) => sweepOrphans(context, source, options),
    replicatePoint: (to, source, id, options) => replicatePoint(context, to, { source, id }, options),
    compareCopies: (to, source) => compareReplicas(store, to, source),
    replicateAnnotations: async (to, source) => [
      ...(await replicateSourceAnnotations(context, to, source)),
      ...(await replicateSets(context, to, source)),
    ],
    publishSet: (record) => publishSet(context, record),
    listSets: (set) => listSets(context, set),
    appendAuditRecord: (writer, audit) => appendAuditRecord(context, writer, audit),
    verifyAuditLog: (writer, headsIn) => verifyAuditLog(context, writer, headsIn),
    publishHead: (writer, elsewhere) => publishAuditHead(context, writer, elsewhere),
  }
}

function explainMissingPoint(error: unknown, source: string, id: string): unknown {
  if (!(error instanceof HoldfastError) || error.code !== 'NOT_FOUND') return error
  return errors.notFound(`${source} has no recovery point ${id}`, { object: id, next: `holdfast point list ${source}`, cause: error })
}
