/**
 * The catalog API, which reads and writes the metadata stored with the recovery points of a repository (specified in
 * docs/format.md).
 */
import { hasErrorCode, ignoreErrorCodes } from '../../core/errors.ts'
import { tolerateDeniedCleanup } from '../stores/store.ts'
import {
  createRotatedHeaderLookup,
  findCommonRecipients,
  holdRecords,
  keyRotationRecords,
  verificationRecords,
} from './annotations.ts'
import {
  appendAuditRecord,
  copyAuditRecord,
  listIndexedAuditKeys,
  readAuditEntry,
  readAuditTail,
  readLink,
} from './audit-log.ts'
import { verifyAuditLog } from './audit-verification.ts'
import {
  findMissingAuditRecords,
  findMissingRecords,
  findMissingSets,
  omitDeleted,
  recallRecordKeys,
  requireComplete,
  signDeletion,
} from './completeness.ts'
import { appendInventory, copyInventory } from './database-inventory.ts'
import { deletePoint, deletePoints, discardUnpublished } from './delete.ts'
import { findNewestKit, recordKit } from './kit-records.ts'
import { manifestKey } from './layout.ts'
import { listCatalog, listEarlierPoints, listRecentPoints, rebuildIndex } from './list.ts'
import { diagnoseLoss } from './loss-diagnosis.ts'
import { pointNotFoundError, publishManifest, readManifest } from './manifests.ts'
import { deleteAttemptLeftovers, removeLeftovers, sweepOrphans } from './orphans.ts'
import { reserveId } from './pending-backup.ts'
import { listSets, publishSet } from './set-records.ts'
import { compareReplicas, replicateAnnotations, replicatePoint } from './replicate.ts'
import type { CachingContext } from './memory-cache.ts'
import { pollCatalog } from './poll.ts'
import { publishBackup } from './publish-backup.ts'
import { listPromotions, recordPromotion } from './signed-promotions.ts'
import { requireSigner } from './signed-records.ts'
import { findTakeover, recordTakeover } from './takeover-records.ts'
import { listAuditKeys } from './audit-listing.ts'
import { findLastCheck, recordCheck } from './check-records.ts'

/** Operations on the recovery points, recovery sets and audit log of one repository. */
export type Catalog = ReturnType<typeof createCatalog>

/**
 * Creates the catalog: the API for the metadata of a repository. If the context has no signing key, operations that
 * sign a record throw. Most methods wrap a function from another file of this folder, and are documented there.
 */
export function createCatalog(context: CachingContext) {
  function bind<Args extends unknown[], Result>(operation: (context: CachingContext, ...args: Args) => Result) {
    return (...args: Args) => operation(context, ...args)
  }
  /** Like `bind`, for an operation that must also succeed with a storage key that cannot delete. */
  function bindAdding<Args extends unknown[], Result>(operation: (context: CachingContext, ...args: Args) => Result) {
    return (...args: Args) => operation({ ...context, store: tolerateDeniedCleanup(context.store) }, ...args)
  }
  const hasManifest = async (source: string, id: string) =>
    (await context.store.head(manifestKey(source, id))) !== undefined

  return {
    /**
     * Checks the repository's ID against the configuration, and throws REPOSITORY_MISMATCH if they differ. Call this
     * method before using a listing to decide on writes. For `maxAgeMs`, see `Store.checkId`.
     */
    checkRepositoryId: async (maxAgeMs?: number) => context.store.checkId?.(maxAgeMs),

    /** Returns undefined if this worker has no usable private signing key. */
    getSigningKeyId: () => context.signer?.keyId,
    /** Returns the secret of the chunk indexes. */
    getIndexSecret: () => requireSigner(context).deriveSecret('holdfast/v1 chunk index'),
    reserveId: bindAdding(reserveId),
    publishManifest: bindAdding(publishManifest),
    publishBackup: bindAdding(publishBackup),
    hasManifest,
    /** Reads and validates a manifest. Throws NOT_FOUND, SIGNATURE_INVALID or INTEGRITY. */
    readManifest: (source: string, id: string) =>
      readManifest(context, source, id).catch((error: unknown) => {
        throw hasErrorCode(error, 'NOT_FOUND') ? pointNotFoundError(source, id, error) : error
      }),
    /**
     * Reads and validates a manifest, and returns it without its key and digest. Returns undefined if the manifest is
     * missing.
     */
    async findManifest(source: string, id: string) {
      return (await readManifest(context, source, id).catch(ignoreErrorCodes('NOT_FOUND')))?.manifest
    },

    /** Lists the recovery points that have a valid manifest, sorted by source and then oldest first. */
    listPoints: async (source?: string) => (await listCatalog(context, source)).points,
    /** Lists recovery points and reports invalid records. */
    scan: bind(listCatalog),
    listEarlierPoints: bind(listEarlierPoints),
    listRecentPoints: bind(listRecentPoints),
    poll: bind(pollCatalog),
    rebuildIndex: bind(rebuildIndex),

    appendVerification: bind(verificationRecords.append),
    listVerifications: bind(verificationRecords.listReadable),
    addHold: bind(holdRecords.append),
    listHolds: bind(holdRecords.list),
    addKeyRotation: bind(keyRotationRecords.append),
    listKeyRotations: bind(keyRotationRecords.list),
    findCommonRecipients: bind(findCommonRecipients),
    /**
     * Creates a lookup function for the encryption headers that key rotations added to an artifact. The lookup caches
     * its results and can miss later rotations, so call `headers` again for each read operation.
     */
    headers: bind(createRotatedHeaderLookup),

    deletePoint: bind(deletePoint),
    deletePoints: bind(deletePoints),
    discard: bindAdding(discardUnpublished),
    deleteAttemptLeftovers: bindAdding(deleteAttemptLeftovers),
    sweepOrphans: bindAdding(sweepOrphans),
    removeLeftovers: bind(removeLeftovers),

    signDeletion: bind(signDeletion),
    omitDeleted: bind(omitDeleted),
    recallRecordKeys: bind(recallRecordKeys),
    findMissingRecords: bind(findMissingRecords),
    findMissingSets: bind(findMissingSets),
    diagnoseLoss: bind(diagnoseLoss),
    requireComplete: bind(requireComplete),
    findMissingAuditRecords: bind(findMissingAuditRecords),

    replicatePoint: bind(replicatePoint),
    compareReplicas: bind(compareReplicas),
    replicateAnnotations: bind(replicateAnnotations),

    publishSet: bind(publishSet),
    listSets: bind(listSets),

    appendInventory: bindAdding(appendInventory),
    copyInventory: bindAdding(copyInventory),

    recordCheck: bindAdding(recordCheck),
    findLastCheck: bind(findLastCheck),

    recordKit: bindAdding(recordKit),
    findNewestKit: bind(findNewestKit),

    recordTakeover: bindAdding(recordTakeover),
    findTakeover: bind(findTakeover),
    recordPromotion: bindAdding(recordPromotion),
    listPromotions: bind(listPromotions),

    appendAuditRecord: bind(appendAuditRecord),
    listAuditKeys: bind(listAuditKeys),
    listIndexedAuditKeys: bind(listIndexedAuditKeys),
    readAuditLink: bind(readLink),
    readAuditEntry: bind(readAuditEntry),
    verifyAuditLog: bind(verifyAuditLog),
    readAuditTail: bind(readAuditTail),
    copyAuditRecord: bind(copyAuditRecord),
  }
}

/** Opens the catalog of a configured repository by its name. */
export interface CatalogProvider {
  catalog(repository: string): Promise<Catalog>
}
