/** The catalog API, which reads and writes the metadata stored with the recovery points of a repository (specified in FORMAT.md). */
import { HoldfastError } from '../core/errors.ts'
import type { PointKind } from '../core/ids.ts'
import type { SetRecord } from '../core/sets.ts'
import type { Hold, KeyNote, Manifest, PointSummary, Proof } from '../core/records.ts'
import type { Reader, Store } from '../storage/store.ts'
import { appendEvidence, type ChainReport, type EvidenceHead, type NewEvidence, publishHead, verifyEvidence } from './evidence.ts'
import { type CopyOptions, type Copied, copyPoint } from './copy.ts'
import { bringAllNotes, compareCopies, type CopyState } from './copy-notes.ts'
import { bringSets } from './copy-sets.ts'
import { manifestKey } from './keys.ts'
import { type PublishedManifest, type Publishing, publishManifest, readManifest } from './manifests.ts'
import { addHold, addKeys, appendProof, holdsOf, keysOf, proofsOf } from './notes.ts'
import type { HeadersOf } from '../pipeline/under-header.ts'
import { type CatalogContext, requireSigner } from './records.ts'
import { deletePoint, discard, type Removed } from './remove.ts'
import { createHeaders, readersOf } from './rotated.ts'
import { reserveId } from './reserve.ts'
import { listSets, publishSet } from './sets.ts'
import { settle } from './settle.ts'
import { rebuildIndex, type Seen, type Survey, survey } from './survey.ts'
import { type SweepOptions, type Swept, sweepOrphans } from './sweep.ts'

/** Operations on the recovery points, recovery sets and audit log of one repository. */
export interface Catalog {
  /** Throws REPOSITORY_MISMATCH unless this is the configured repository. Call it before deciding from a listing what to write. */
  checkRepositoryId(): Promise<void>
  /**
   * Reserves an unused recovery point ID for the time `at`, until it is published or discarded. A retry by the same owner gets the same ID.
   */
  reserveId(source: string, kind: PointKind, at: Date, owner?: string): Promise<string>
  /** Checks that all artifacts are stored, then makes the recovery point visible. The last step of a backup; idempotent within a run. */
  publishManifest(manifest: Manifest, options?: Publishing): Promise<PublishedManifest>
  /** Reads and validates a manifest. Throws NOT_FOUND, SIGNATURE_INVALID or INTEGRITY. */
  readManifest(source: string, id: string): Promise<PublishedManifest>
  /** Like `readManifest`, but returns undefined if the manifest is missing. */
  findManifest(source: string, id: string): Promise<Manifest | undefined>
  hasManifest(source: string, id: string): Promise<boolean>
  /** Lists the recovery points that have a valid manifest, sorted by source and then oldest first. */
  listPoints(source?: string): Promise<PointSummary[]>
  /** Like `listPoints`, and also reports invalid records. With the cache of an earlier call, it reads only changed records. */
  survey(source?: string, seen?: Seen): Promise<Survey>
  /** Reads every record again and writes a new index generation. */
  rebuildIndex(): Promise<Survey>
  appendProof(proof: Proof): Promise<string>
  proofsOf(source: string, id: string): Promise<Proof[]>
  addHold(hold: Hold): Promise<string>
  holdsOf(source: string, id: string): Promise<Hold[]>
  /** Stores a key rotation annotation, which lets its recipients decrypt the recovery point too. */
  addKeys(note: KeyNote): Promise<string>
  keysOf(source: string, id: string): Promise<KeyNote[]>
  /** Returns the recipients that can decrypt the whole recovery point, including objects shared with its parents. */
  readersOf(manifest: Manifest): Promise<string[]>
  /** Returns a lookup for rotated age headers. It caches annotations, so create a new lookup for each read operation. */
  headers(): HeadersOf
  deletePoint(source: string, id: string): Promise<Removed>
  discard(source: string, id: string): Promise<Removed>
  /** Deletes leftovers of failed attempts after the backup was published or discarded. Does nothing while the backup is running. */
  settle(source: string, id: string): Promise<Removed>
  sweepOrphans(source: string, options: SweepOptions): Promise<Swept>
  /** Replicates a recovery point byte for byte to another store. Idempotent. Its parents must be replicated first. */
  copyPoint(to: Store, source: string, id: string, options?: CopyOptions): Promise<Copied>
  /** Lists the recovery points that have a replica in `to`, with the annotations that each replica lacks. */
  compareCopies(to: Store, source: string): Promise<CopyState[]>
  /** Replicates missing annotations and recovery set records. Returns an error message for each invalid record that was skipped. */
  bringNotes(to: Store, source: string): Promise<string[]>
  /** Stores the record of a recovery set. Idempotent within a run. */
  publishSet(record: SetRecord): Promise<void>
  /** Lists recovery sets, newest first, optionally filtered by set name. */
  listSets(set?: string): Promise<SetRecord[]>
  /** Appends a record to the writer's audit log and returns its sequence number. */
  appendEvidence(writer: string, evidence: NewEvidence): Promise<number>
  verifyEvidence(writer: string, headsIn?: Reader): Promise<ChainReport>
  publishHead(writer: string, elsewhere: Store): Promise<EvidenceHead>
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
        throw missingPoint(error, source, id)
      }),
    findManifest: async (source, id) => ((await hasManifest(source, id)) ? (await readManifest(context, source, id)).manifest : undefined),
    listPoints: async (source) => (await survey(context, source)).points,
    survey: (source, seen) => survey(context, source, seen),
    rebuildIndex: () => rebuildIndex(context),
    appendProof: (proof) => appendProof(context, proof),
    proofsOf: (source, id) => proofsOf(context, source, id),
    addHold: (hold) => addHold(context, hold),
    holdsOf: (source, id) => holdsOf(context, source, id),
    addKeys: (note) => addKeys(context, note),
    keysOf: (source, id) => keysOf(context, source, id),
    readersOf: (manifest) => readersOf(context, manifest),
    headers: () => createHeaders(context),
    deletePoint: (source, id) => deletePoint(context, source, id),
    discard: (source, id) => discard(context, source, id),
    settle: (source, id) => settle(context, source, id),
    sweepOrphans: (source, options) => sweepOrphans(context, source, options),
    copyPoint: (to, source, id, options) => copyPoint(context, to, { source, id }, options),
    compareCopies: (to, source) => compareCopies(store, to, source),
    bringNotes: async (to, source) => [...(await bringAllNotes(context, to, source)), ...(await bringSets(context, to, source))],
    publishSet: (record) => publishSet(context, record),
    listSets: (set) => listSets(context, set),
    appendEvidence: (writer, evidence) => appendEvidence(context, writer, evidence),
    verifyEvidence: (writer, headsIn) => verifyEvidence(context, writer, headsIn),
    publishHead: (writer, elsewhere) => publishHead(context, writer, elsewhere),
  }
}

function missingPoint(error: unknown, source: string, id: string): unknown {
  if (!(error instanceof HoldfastError) || error.code !== 'NOT_FOUND') return error
  return new HoldfastError('NOT_FOUND', `${source} has no recovery point ${id}`, {
    object: id,
    next: `holdfast list ${source}`,
    cause: error,
  })
}
