/**
 * Schemas of the records in a repository: manifests, verifications, holds, key rotations and the audit log. FORMAT.md specifies them.
 *
 * Records keep unknown top-level fields when they are parsed, so that an older Holdfast can read a newer record.
 */
import { z } from 'zod'
import { POINT_KINDS } from './ids.ts'

const bytes = z.number().int().nonnegative()
/** A time in ISO 8601 with `Z` or a UTC offset. */
export const isoTime = z.iso.datetime({ offset: true })
const hex = z.string().regex(/^[0-9a-f]{64}$/)

export const signatureSchema = z.object({ keyId: z.string(), algorithm: z.literal('ed25519'), value: z.string() })
/** The Ed25519 signature of a record. `keyId` is a name in `signing.publicKeys`. */
export type Signature = z.infer<typeof signatureSchema>

/** Returns the schema of a signed record of this type, with the fields that all records have. */
export function defineRecord<const Type extends string, Shape extends z.ZodRawShape>(type: Type, shape: Shape) {
  return z.looseObject({ format: z.literal('holdfast/v1'), type: z.literal(type), ...shape, signature: signatureSchema.optional() })
}

/** The data of one entry in a pg_dump archive. A block without `id` continues the entry from the previous object. */
const blockSchema = z.object({ id: z.number().int().optional(), kind: z.number().int().optional(), bytes })
export type DumpBlock = z.infer<typeof blockSchema>

/** One stored object of a recovery point. */
export const artifactSchema = z.looseObject({
  /** Full key of the object in the repository. */
  key: z.string(),
  /** Its purpose for the driver, such as `database`, `globals`, `schema`, `directory-entry` or `passphrase`. */
  role: z.string(),
  /** Its name, which is unique within the recovery point. */
  part: z.string(),
  required: z.boolean(),
  plainBytes: bytes.optional(),
  storedBytes: bytes,
  /** BLAKE3 of the stored bytes, in hex. */
  blake3: hex,
  /** BLAKE3 of the plain content. Only set if the content passed through the Holdfast process. */
  contentBlake3: hex.optional(),
  /** The store's own checksum of the whole object. */
  storeChecksum: z.object({ algorithm: z.enum(['crc32']), value: z.string() }).optional(),
  compression: z.enum(['zstd', 'none']),
  encryption: z.enum(['age', 'none']),
  /** For a pg_dump archive that is split over several objects: the blocks in this object, in order. */
  blocks: z.array(blockSchema).optional(),
})
/** One stored object of a recovery point. */
export type Artifact = z.infer<typeof artifactSchema>

/** Row counts and digests of a PostgreSQL database at the consistency point of the backup. */
const contentSchema = z.object({
  /** The digest method, if it is not SQL: `copy-1` digests the output of COPY. Only digests of the same method are comparable. */
  measure: z.string().optional(),
  /** Row count and order-independent digest, by `schema.table`. */
  tables: z.record(
    z.string(),
    z.object({
      rows: z.number().int(),
      digest: z.string(),
      /** For a table that inherits: the column order of the digest, as an SQL list. A restore may change the table's column order. */
      columns: z.string().optional(),
    }),
  ),
  /** `value` is the next result of `nextval`. Sequences ignore snapshots, so `until` is set if the sequence advanced during the dump. */
  sequences: z.record(z.string(), z.object({ value: z.string(), increment: z.string(), until: z.string().optional() })),
  largeObjects: z.object({ count: z.number().int(), digest: z.string() }),
  /** SHA-256 of the normalised DDL. */
  schema: z.string(),
})
export type DatabaseContent = z.infer<typeof contentSchema>

/**
 * The contents of a recovery point as named values that a verification compares, like `{ "stream ORDERS": { messages: 10 } }`.
 * It must stay small: store a long list as an artifact, and only its digest here.
 */
const inventorySchema = z.record(z.string(), z.record(z.string(), z.union([z.string(), z.number()])))
export type Inventory = z.infer<typeof inventorySchema>

/** Locates a physical backup in a pgBackRest repository, and names the WAL and backups that it depends on. */
export const referenceSchema = z.looseObject({
  engine: z.enum(['pgbackrest']),
  stanza: z.string(),
  repoPath: z.string(),
  label: z.string(),
  type: z.enum(['full', 'incremental', 'differential']),
  walStart: z.string(),
  walStop: z.string(),
  /** Labels of the backups that this one depends on, oldest first. */
  needs: z.array(z.string()),
  /** BLAKE3 of pgBackRest's own manifest of this backup. */
  manifestDigest: hex,
})
export type EngineBackupReference = z.infer<typeof referenceSchema>

/** A loss of data that the shrink guard detected. */
const shrinkSchema = z.object({
  /** The first recovery point that showed the loss, and its `createdAt`. */
  id: z.string(),
  at: isoTime,
  /** The earlier recovery point that is held. */
  heldId: z.string(),
  /** `bytes`, or a name in `counts`. `before` is its value in `heldId`, and `after` its value in `id`. */
  measure: z.string(),
  before: z.number(),
  after: z.number(),
})
export type Shrink = z.infer<typeof shrinkSchema>

/** Items of a source that a backup does not contain, for one reason. See omissions.ts for the limits. */
export const omissionSchema = z.object({
  /**
   * - `configured`: the user's configuration excludes the items.
   * - `unsupported`: this kind of backup never contains such items.
   * - `secret`: a default filter took the items for secrets.
   * - `vanished`: the items were deleted while the backup ran.
   * - `unavailable`: the items exist, but could not be read.
   */
  cause: z.enum(['configured', 'unsupported', 'secret', 'vanished', 'unavailable']),
  reason: z.string(),
  /** How to include the items in later backups. */
  next: z.string().optional(),
  /** Number of items. A folder counts as one. */
  count: z.number().int().positive(),
  /** Names of the first items. */
  names: z.array(z.string()),
})
export type Omission = z.infer<typeof omissionSchema>

/** The record that describes a recovery point. A recovery point exists once its manifest is published. */
export const manifestSchema = defineRecord('manifest', {
  source: z.string(),
  id: z.string(),
  driver: z.string(),
  kind: z.enum(POINT_KINDS),
  createdAt: isoTime,
  completedAt: isoTime,
  description: z.string().optional(),
  schemaVersion: z.union([z.string(), z.number()]).optional(),
  tags: z.array(z.string()),
  holdfastVersion: z.string(),
  /** Uncompressed size if it is known, otherwise the size that the engine reports. */
  sizeBytes: bytes,
  storedBytes: bytes,
  fileCount: z.number().int(),
  /** Number of items in the whole source by unit, such as `{ rows: 1200 }`. */
  counts: z.record(z.string(), z.number()).optional(),
  /** The shrink that was unaccepted when this manifest was published. */
  shrink: shrinkSchema.optional(),
  /** `createdAt` of the newest recovery point whose size a person had accepted by then. */
  shrinkAcceptedUpTo: isoTime.optional(),
  artifacts: z.array(artifactSchema),
  reference: referenceSchema.optional(),
  consistency: z.looseObject({
    time: isoTime,
    lsn: z.string().optional(),
    timeline: z.number().int().optional(),
    systemId: z.string().optional(),
    restorePoint: z.string().optional(),
    snapshot: z.string().optional(),
  }),
  content: contentSchema.optional(),
  inventory: inventorySchema.optional(),
  versions: z.record(z.string(), z.string()),
  encryption: z.object({ recipients: z.array(z.string()) }),
  parents: z.array(z.string()),
  warnings: z.array(z.string()),
  /** Absent for an imported backup, whose omissions are unknown. */
  omissions: z.array(omissionSchema).optional(),
  /** Set for an imported backup: where it was found, and the `origin` that identifies it uniquely. */
  imported: z.object({ from: z.string(), origin: z.string() }).optional(),
  workflowId: z.string(),
  runId: z.string(),
})
/** The record that describes a recovery point: its artifacts, consistency point and dependencies (`parents`). */
export type Manifest = z.infer<typeof manifestSchema>

/**
 * Verification depths, from cheapest to most thorough: list the objects, read them, restore them, and compare the restored data in full.
 */
export const VERIFICATION_DEPTHS = ['list', 'read', 'restore', 'full'] as const
export type VerificationDepth = (typeof VERIFICATION_DEPTHS)[number]
/** True if a verification of this depth restores the recovery point. */
export const isRestoreDepth = (depth: string): boolean => depth === 'restore' || depth === 'full'

export const checkResultSchema = z.object({ name: z.string(), ok: z.boolean(), expected: z.string(), actual: z.string() })
/** The result of one check in a verification. */
export type VerificationCheck = z.infer<typeof checkResultSchema>

/** The record of one verification of a recovery point. */
export const verificationRecordSchema = defineRecord('verification', {
  source: z.string(),
  id: z.string(),
  depth: z.enum(VERIFICATION_DEPTHS),
  ok: z.boolean(),
  startedAt: isoTime,
  completedAt: isoTime,
  seconds: z.number(),
  where: z.string(),
  /** BLAKE3 of the verified manifest. */
  manifestDigest: hex,
  checks: z.array(checkResultSchema),
  workflowId: z.string(),
  runId: z.string(),
})
/** The record of one verification of a recovery point. */
export type VerificationRecord = z.infer<typeof verificationRecordSchema>

/** A record that protects a recovery point from deletion, or releases it. */
export const holdSchema = defineRecord('hold', {
  source: z.string(),
  id: z.string(),
  /** False releases all earlier holds. */
  held: z.boolean(),
  /** If set, the record accepts the shrink that held the recovery point with this id, and `held` is ignored. */
  acceptsShrink: z.string().optional(),
  actor: z.string(),
  reason: z.string(),
  at: isoTime,
})
export type Hold = z.infer<typeof holdSchema>

/** The record of a key rotation: new age headers for the artifacts of a recovery point. */
export const keyRotationRecordSchema = defineRecord('keys', {
  source: z.string(),
  id: z.string(),
  at: isoTime,
  /** The age recipients that can decrypt, with these headers, every artifact in the recovery point's own `data/`. */
  recipients: z.array(z.string()).min(1),
  headers: z.array(z.object({ key: z.string(), header: z.string() })),
  workflowId: z.string(),
  runId: z.string(),
})
export type KeyRotationRecord = z.infer<typeof keyRotationRecordSchema>

/** An entry of the audit log. The entries of each writer are numbered and form a hash chain. */
export const auditRecordSchema = defineRecord('audit', {
  writer: z.string(),
  number: z.number().int().positive(),
  /** BLAKE3 of the previous record. Absent in the first record. */
  previous: hex.optional(),
  at: isoTime,
  /** The workflow type of the recorded run. */
  workflow: z.string(),
  workflowId: z.string(),
  runId: z.string(),
  outcome: z.string(),
  report: z.unknown(),
})
export type AuditRecord = z.infer<typeof auditRecordSchema>

/** The summary of a recovery point in listings. It is cached in the index and can always be rebuilt from the records. */
export interface PointSummary
  extends Pick<Manifest, 'source' | 'id' | 'kind' | 'driver' | 'createdAt' | 'completedAt' | 'description' | 'schemaVersion' | 'tags'>,
    Pick<Manifest, 'sizeBytes' | 'storedBytes' | 'fileCount' | 'counts' | 'parents'> {
  /** From the manifest; it may have been accepted since. Use `findUnacceptedShrink`. */
  shrink?: Shrink
  /** From the manifest, or this recovery point's `createdAt` if an acceptance is stored with it. */
  shrinkAcceptedUpTo?: string
  /** Number of items that the backup left out, if any. The manifest names them. */
  omitted?: number
  /** Number of those items that could not be read, if any. */
  unavailable?: number
  /** The pgBackRest label, if any. */
  label?: string
  /** True if a person or the shrink guard has put it on hold. */
  held: boolean
  /**
   * The storage classes of its own artifacts, if any is not the standard class. Never cached in the index, because they can change
   * independently.
   */
  storageClasses?: string[]
  /** The deepest verification that passed. `ok` is false while a failure is uncleared; a shallower verification does not clear it. */
  verification?: { depth: VerificationDepth; at: string; ok: boolean }
  /** True if it was verified at the depth `restore` or `full`, no later verification failed, and no earlier failure is uncleared. */
  verified: boolean
  /** IDs of the keys that signed its manifest, verifications and holds. */
  signers?: string[]
}
