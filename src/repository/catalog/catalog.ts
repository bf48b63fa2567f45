/** The catalog API, which reads and writes the metadata stored with the recovery points of a repository (specified in FORMAT.md). */
import { hasErrorCode, ignoreErrorCodes } from '../../core/errors.ts'
import { createRotatedHeaderLookup, findCommonRecipients, holdRecords, keyRotationRecords, verificationRecords } from './annotations.ts'
import { appendAuditRecord, listAuditKeys, listIndexedAuditKeys, readAuditEntry, readLink } from './audit-log.ts'
import { publishAuditHead, readAuditHeads, verifyAuditLog } from './audit-verification.ts'
import { deletePoint, discardUnpublished } from './delete.ts'
import { manifestKey } from './layout.ts'
import { listCatalog, listEarlierPoints, listRecentPoints, rebuildIndex } from './list.ts'
import { pointNotFoundError, publishManifest, readManifest } from './manifests.ts'
import { deleteAttemptLeftovers, sweepOrphans } from './orphans.ts'
import { reserveId } from './pending-backup.ts'
import { listSets, publishSet } from './set-records.ts'
import { compareReplicas, replicateAnnotations, replicatePoint } from './replicate.ts'
import type { CachingContext } from './memory-cache.ts'
import { pollCatalog } from './poll.ts'
import { publishBackup } from './publish-backup.ts'
import { requireSigner } from './signed-records.ts'

/** Operations on the recovery points, recovery sets and audit log of one repository. */
export type Catalog = ReturnType<typeof createCatalog>

/**
 * Creates the catalog: the API for the metadata of a repository. If the context has no signing key, operations that sign a record throw.
 * Most methods wrap a function from another file of this folder, and are documented there.
 */
export function createCatalog(context: CachingContext) {
  function bind<Args extends unknown[], Result>(operation: (context: CachingContext, ...args: Args) => Result) {
    return (...args: Args) => operation(context, ...args)
  }
  const hasManifest = async (source: string, id: string) => (await context.store.head(manifestKey(source, id))) !== undefined

  return {
    /**
     * Checks the repository's ID against the configuration, and throws REPOSITORY_MISMATCH if they differ. Call this method before using a
     * listing to decide on writes. For `maxAgeMs`, see `Store.checkId`.
     */
    checkRepositoryId: async (maxAgeMs?: number) => context.store.checkId?.(maxAgeMs),

    /** Returns undefined if this worker has no usable private signing key. */
    getSigningKeyId: () => context.signer?.keyId,
    /** Returns the secret of the chunk indexes. */
    getIndexSecret: () => requireSigner(context).deriveSecret('holdfast/v1 chunk index'),
    reserveId: bind(reserveId),
    publishManifest: bind(publishManifest),
    publishBackup: bind(publishBackup),
    hasManifest,
    /** Reads and validates a manifest. Throws NOT_FOUND, SIGNATURE_INVALID or INTEGRITY. */
    readManifest: (source: string, id: string) =>
      readManifest(context, source, id).catch((error: unknown) => {
        throw hasErrorCode(error, 'NOT_FOUND') ? pointNotFoundError(source, id, error) : error
      }),
    /** Reads and validates a manifest, and returns it without its key and digest. Returns undefined if the manifest is missing. */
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
    listVerifications: bind(verificationRecords.list),
    addHold: bind(holdRecords.append),
    listHolds: bind(holdRecords.list),
    addKeyRotation: bind(keyRotationRecords.append),
    listKeyRotations: bind(keyRotationRecords.list),
    findCommonRecipients: bind(findCommonRecipients),
    /**
     * Creates a lookup function for the encryption headers that key rotations added to an artifact. The lookup caches its results and can
     * miss later rotations, so call `headers` again for each read operation.
     */
    headers: bind(createRotatedHeaderLookup),

    deletePoint: bind(deletePoint),
    discard: bind(discardUnpublished),
    deleteAttemptLeftovers: bind(deleteAttemptLeftovers),
    sweepOrphans: bind(sweepOrphans),

    replicatePoint: bind(replicatePoint),
    compareReplicas: bind(compareReplicas),
    replicateAnnotations: bind(replicateAnnotations),

    publishSet: bind(publishSet),
    listSets: bind(listSets),

    appendAuditRecord: bind(appendAuditRecord),
    listAuditKeys: bind(listAuditKeys),
    listIndexedAuditKeys: bind(listIndexedAuditKeys),
    readAuditLink: bind(readLink),
    readAuditEntry: bind(readAuditEntry),
    verifyAuditLog: bind(verifyAuditLog),
    publishAuditHead: bind(publishAuditHead),
    readAuditHeads: bind(readAuditHeads),
  }
}
