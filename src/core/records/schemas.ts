/**
 * Schemas of the records in a repository: manifests, holds and key rotations. docs/format.md specifies them.
 *
 * Records keep unknown top-level fields when they are parsed, so that an older Holdfast can read a newer record. A
 * change that an older version must not ignore needs a feature: see record-features.ts.
 */
import { z } from 'zod'
import { type PageReport, pageReportSchema } from '../points/page-report.ts'
import { POINT_KINDS } from '../points/ids.ts'
import type { VerificationDepth } from '../points/verification-depths.ts'
import type { WalReplay } from '../wal/wal-replay.ts'
import type { WarningId } from '../warnings.ts'
import { type Repair, repairSchema } from './repair.ts'
import { type ListedTableChange, rowCountersSchema, tableFilesSchema, writeHistorySchema } from './table-activity.ts'
import {
  type TimelinePosition,
  timelinePositionSchema,
  type TimelineSighting,
  timelineSightingSchema,
} from './timelines.ts'

export type { TimelinePosition, TimelineSighting }

const bytes = z.number().int().nonnegative()
/** A time in ISO 8601 with `Z` or a UTC offset. */
export const isoTime = z.iso.datetime({ offset: true })
/** A BLAKE3 digest. */
export const hex = z.string().regex(/^[0-9a-f]{64}$/)

export const signatureSchema = z.object({ keyId: z.string(), algorithm: z.literal('ed25519'), value: z.string() })
/** The Ed25519 signature of a record. `keyId` is a name in `signing.publicKeys`. */
export type Signature = z.infer<typeof signatureSchema>

/** Returns the schema of a signed record of this type, with the fields that all records have. */
export function defineRecord<const Type extends string, Shape extends z.ZodRawShape>(type: Type, shape: Shape) {
  return z.looseObject({
    format: z.literal('holdfast/v1'),
    type: z.literal(type),
    /** The features that a reader must know. `signRecord` sets them. */
    features: z.array(z.string()).optional(),
    ...shape,
    signature: signatureSchema.optional(),
  })
}

/**
 * The data of one entry in a pg_dump archive: its dump ID, pg_dump's block type, and its length in the stored stream.
 */
const blockSchema = z.tuple([z.number().int(), z.number().int(), bytes])
export type DumpBlock = z.infer<typeof blockSchema>

/** One object in the repository. */
export const storedObjectSchema = z.object({
  /** Full key of the object in the repository. */
  key: z.string(),
  /** The name of the artifact that was stored in this object, which is unique within its recovery point. */
  part: z.string(),
  /** The size of the content after decryption and decompression. For a delta, the size of the rebuilt content. */
  plainBytes: bytes.optional(),
  storedBytes: bytes,
  /** BLAKE3 of the stored bytes, in hex. */
  blake3: hex,
  /** BLAKE3 of the plain content. Only set if the content passed through the Holdfast process. */
  contentBlake3: hex.optional(),
  /** The checksum of the uploaded bytes, for comparison with the checksum that a store reports. */
  storeChecksum: z.object({ algorithm: z.enum(['crc32']), value: z.string() }).optional(),
  compression: z.enum(['zstd', 'none']),
  encryption: z.enum(['age', 'none']),
})
export type StoredObject = z.infer<typeof storedObjectSchema>

/** One part of a recovery point, and the object that stores it. */
export const artifactSchema = z.looseObject({
  ...storedObjectSchema.shape,
  /** The artifact's purpose for the driver, such as `database`, `globals`, `settings` or `passphrase`. */
  role: z.string(),
  required: z.boolean(),
  /**
   * Set if the object is a delta: the objects of earlier backups that its instructions copy from. They are never
   * rebuilt first.
   */
  bases: z.array(storedObjectSchema).optional(),
  /**
   * For the first segment of a stream of pg_dump data, the archive entries (such as tables) in the whole stream, in
   * order.
   */
  blocks: z.array(blockSchema).optional(),
})
/** One part of a recovery point, and the object that stores it. */
export type Artifact = z.infer<typeof artifactSchema>

/** Lists each object that a restore of these artifacts reads, including the bases of deltas. */
export function listStoredObjects({ artifacts }: { artifacts: readonly Artifact[] }): StoredObject[] {
  const objects = [...artifacts, ...artifacts.flatMap(({ bases = [] }) => bases)]
  return [...new Map(objects.map((object) => [object.key, object])).values()]
}

/** Row counts and digests of a PostgreSQL database at the consistency point of the backup. */
const contentSchema = z.object({
  /**
   * The method that computed the digests: `copy-1` for a dump, or `sql-2` for a physical backup. Only digests of one
   * method are comparable.
   */
  digestMethod: z.string().optional(),
  /** Row count and order-independent digest, by `schema.table`. */
  tables: z.record(
    z.string(),
    z.object({
      rows: z.number().int(),
      digest: z.string(),
      /**
       * The column order that the digest used, as an SQL list. Only set for a table that inherits from another table,
       * because a restore may reorder its columns.
       */
      columns: z.string().optional(),
    }),
  ),
  /**
   * The parent table of each partition, by `schema.table`. Recorded only for logical backups of databases that have
   * partitions.
   */
  partitionParents: z.record(z.string(), z.string()).optional(),
  /**
   * The type of each column, by table and column. Partitions are left out. Defaults are never recorded, because they
   * can be secrets.
   */
  columns: z.record(z.string(), z.record(z.string(), z.string())).optional(),
  /**
   * The state of each sequence, by name. `value` is the next result of `nextval`. Sequences ignore snapshots, so
   * `endValue` is set if the sequence advanced during the dump.
   */
  sequences: z.record(
    z.string(),
    z.object({ value: z.string(), increment: z.string(), endValue: z.string().optional() }),
  ),
  largeObjects: z.object({ count: z.number().int(), digest: z.string() }),
  /** SHA-256 of the normalised DDL. */
  schema: z.string(),
})
export type DatabaseContent = z.infer<typeof contentSchema>

/**
 * A summary of a recovery point's contents as named values, like `{ "stream ORDERS": { messages: 10 } }`. A
 * verification compares these values with the restored data. Keep the summary small: store a long list as an artifact,
 * and only its digest here.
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
  dependsOn: z.array(z.string()),
  /** BLAKE3 of pgBackRest's own manifest of this backup. */
  manifestDigest: hex,
})
export type EngineBackupReference = z.infer<typeof referenceSchema>

/**
 * A shrink: a drop in the size of a source between backups that exceeds `shrinkThreshold`, and may be an accidental
 * data loss.
 */
const shrinkSchema = z.object({
  /** The ID of the first recovery point in which the source was much smaller than before. */
  id: z.string(),
  at: isoTime,
  /**
   * The ID of a recovery point from before the drop in size. Holdfast keeps this recovery point until an operator
   * confirms the drop.
   */
  heldId: z.string(),
  /**
   * The unit in which the source's size dropped: `bytes`, or a counted unit such as `rows`. `before` and `after` are
   * sizes in this unit.
   */
  unit: z.string(),
  before: z.number(),
  after: z.number(),
  /** Set if the size of one table dropped, and not the size of the whole source. */
  table: z.string().optional(),
  /** True if the table is gone. */
  isDropped: z.literal(true).optional(),
  /** The tables that lost most of their rows together, if a copy-back of these few tables would undo the drop. */
  tables: z.array(z.string()).optional(),
})
export type Shrink = z.infer<typeof shrinkSchema>

const tableShrinkSchema = shrinkSchema.omit({ unit: true, tables: true }).extend({
  table: z.string(),
  /**
   * The class of the loss, according to the table's history. Only `unusual` raises an alarm, and only `routine` holds
   * no backup.
   * - `unusual`: the table has kept its rows for long enough, until now.
   * - `unknown`: its history is too short, or another table may have taken its place.
   * - `volatile`: it was as small recently, or its rows go up and down.
   * - `repeated`: it has shrunk and grown again once before.
   * - `routine`: it has done so at least twice.
   */
  verdict: z.enum(['unusual', 'unknown', 'volatile', 'repeated', 'routine']),
  /** True if the shrink no longer holds a backup, and is only remembered. */
  isClosed: z.literal(true).optional(),
})
/** The loss of most rows of one table. `before` and `after` are numbers of rows. */
export type TableShrink = z.infer<typeof tableShrinkSchema>

const tableWatchSchema = z.object({
  /** The number of backups that this history covers. */
  backups: z.number().int(),
  /**
   * For each table that is below its largest size of the last day: that size, its time, and the last backup that nearly
   * had it.
   */
  peaks: z.record(z.string(), z.object({ id: z.string(), at: isoTime, rows: z.number() })),
  /** For each table whose rows went down and up again: when that last happened. */
  volatile: z.record(z.string(), isoTime),
  shrinks: z.array(tableShrinkSchema),
  writes: writeHistorySchema.optional(),
})
/** The history of the sizes of a database's tables. See table-shrinks.ts. */
export type TableWatch = z.infer<typeof tableWatchSchema>

const gapSchema = z.object({ since: isoTime, backupDays: z.number().int() })
/** A long time without a backup, which began at `since`. `backupDays` counts the days (UTC) with a backup after it. */
export type BackupGap = z.infer<typeof gapSchema>

/**
 * A group of items that a backup left out for the same reason. omissions.ts limits how many groups and names are
 * recorded.
 */
export const omissionSchema = z.object({
  /**
   * The stable ID of this kind of omission, such as `role-passwords`. Code decides by the ID, and people read `reason`.
   */
  id: z.string(),
  /**
   * The reason category for leaving the items out of the backup:
   * - `configured`: the user's configuration excludes the items.
   * - `unsupported`: this kind of backup never contains such items.
   * - `secret`: a default filter took the items for secrets.
   * - `vanished`: the items were deleted while the backup ran.
   * - `unavailable`: the items exist, but could not be read.
   */
  cause: z.enum(['configured', 'unsupported', 'secret', 'vanished', 'unavailable']),
  reason: z.string(),
  /** Advice for the operator on how to include the omitted items in later backups. */
  next: z.string().optional(),
  /** Number of items that were left out. A folder counts as one. */
  count: z.number().int().positive(),
  /** Names of the first few items that were left out. */
  names: z.array(z.string()),
})
export type Omission = z.infer<typeof omissionSchema>

/**
 * Marks a recovery point that is outside the current history of its source, or that may be (`undecided`). It is either
 * on an `abandoned` timeline, or its data was `replaced` by a restore in place at the time `at`, or a worker with an
 * `unapplied` configuration took it, perhaps from another server.
 */
export type ForkMark =
  | { state: 'abandoned'; currentTimeline: number }
  | { state: 'replaced'; at: string }
  | { state: 'unapplied' }
  | { state: 'undecided' }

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
  /**
   * The size of the backup in bytes: the uncompressed size if known, otherwise the size that the backup tool reports.
   */
  sizeBytes: bytes,
  storedBytes: bytes,
  fileCount: z.number().int(),
  /** Number of items in the whole source by unit, such as `{ rows: 1200 }`. */
  counts: z.record(z.string(), z.number()).optional(),
  /**
   * A large drop in the source's size, which may be a data loss. Set if no operator had confirmed the drop as
   * intentional when this manifest was published.
   */
  shrink: shrinkSchema.optional(),
  /**
   * The creation time of the newest recovery point whose reduced size an operator had confirmed as intentional when
   * this manifest was published. Drops in the source's size up to this time no longer count as a possible data loss.
   */
  shrinkAcceptedUpTo: isoTime.optional(),
  tableWatch: tableWatchSchema.optional(),
  /** The earlier restores in place, if they have replaced a recovery point that still existed. */
  repairs: z.array(repairSchema).optional(),
  gap: gapSchema.optional(),
  artifacts: z.array(artifactSchema),
  /** The index from which later backups compute their deltas. No restore needs it. */
  chunkIndex: artifactSchema.optional(),
  reference: referenceSchema.optional(),
  consistency: z.looseObject({
    time: isoTime,
    /** Set if the source is a replica: the moment up to which it had the writes of its primary. */
    dataTime: isoTime.optional(),
    lsn: z.string().optional(),
    timeline: z.number().int().optional(),
    systemId: z.string().optional(),
    /** The end of a PostgreSQL backup in the history of its cluster. */
    position: timelinePositionSchema.optional(),
    /** A timeline in the WAL archive whose history does not include this backup. */
    rival: timelineSightingSchema.optional(),
    restorePoint: z.string().optional(),
    /** The valid databases at the end of a PostgreSQL backup: all of the cluster, or the one of a dump. */
    databaseOids: z.array(z.object({ name: z.string(), oid: z.number().int() })).optional(),
    /** For a dump: the source that had the WAL of its server. */
    walSource: z.string().optional(),
    /** Set for a dump of the kind `recovered` that has every commit before its database was dropped. */
    endsAtDrop: z.literal(true).optional(),
    snapshot: z.string().optional(),
    pages: pageReportSchema.optional(),
    counters: rowCountersSchema.optional(),
    tableFiles: tableFilesSchema.optional(),
  }),
  content: contentSchema.optional(),
  inventory: inventorySchema.optional(),
  versions: z.record(z.string(), z.string()),
  encryption: z.object({ recipients: z.array(z.string()) }),
  /** The recovery points that this one builds on, oldest first. */
  parents: z.array(z.string()),
  /**
   * Counts the deltas of one full backup, from 1. It determines on which of them the next delta builds; see
   * `planDelta`.
   */
  deltaNumber: z.number().int().positive().optional(),
  /** The number of the takeover of the control plane that took the backup. Absent before the first takeover. */
  takeover: z.number().int().positive().optional(),
  /** The server source that has discovered the database of this backup. A lost inventory is rebuilt from it. */
  discovered: z.object({ server: z.string(), database: z.string() }).optional(),
  /** The worker that took the backup, and the parts of its configuration that differed from the applied one. */
  unappliedConfig: z.object({ worker: z.string(), parts: z.array(z.string()) }).optional(),
  // Any ID is accepted, because a later version may add IDs.
  warnings: z.array(
    z.object({ id: z.string() as z.ZodType<WarningId>, message: z.string(), object: z.string().optional() }),
  ),
  /** The data of the source that the backup left out. Absent for an imported backup, whose omissions are unknown. */
  omissions: z.array(omissionSchema).optional(),
  /**
   * The provenance of an imported backup: `from` is the location where the backup was found, and `origin` identifies it
   * uniquely.
   */
  imported: z.object({ from: z.string(), origin: z.string() }).optional(),
  workflowId: z.string(),
  runId: z.string(),
})
/** The record that describes a recovery point: its artifacts, consistency point and dependencies (`parents`). */
export type Manifest = z.infer<typeof manifestSchema>

export { isRestoreDepth, VERIFICATION_DEPTHS, type VerificationDepth } from '../points/verification-depths.ts'

export const checkResultSchema = z.object({
  /** The stable ID of this kind of check, such as `table`. Code decides by the ID, and people read `name`. */
  id: z.string(),
  /** The item that was checked, such as `public.orders`. Absent for a check of the whole recovery point. */
  object: z.string().optional(),
  name: z.string(),
  ok: z.boolean(),
  expected: z.string(),
  actual: z.string(),
  /** Set if the restored data lacks the item. */
  isMissing: z.literal(true).optional(),
  /** Set if the item is a table that was restored without any rows. */
  isEmpty: z.literal(true).optional(),
  /**
   * Set if the item is a table of a dump that has all its rows after a load, but with other values. A new dump would
   * not load better.
   */
  hasOtherValues: z.literal(true).optional(),
  /** Set if the item could not be checked. `ok` is then true, and `actual` contains the reason. */
  isSkipped: z.literal(true).optional(),
  /**
   * For a stored object: when it was last read completely in this repository, and its modification time in the store at
   * that moment.
   */
  lastRead: z.object({ at: isoTime, modifiedAt: isoTime }).optional(),
})
/** The result of one check in a verification. */
export type VerificationCheck = z.infer<typeof checkResultSchema>

/** A record that protects a recovery point from deletion, or releases it. */
export const holdSchema = defineRecord('hold', {
  source: z.string(),
  id: z.string(),
  /** True places a hold on the recovery point. False releases all earlier holds. */
  held: z.boolean(),
  /**
   * The ID of a recovery point that was automatically protected from deletion because the source's size dropped
   * sharply. Set only if this record is an operator's confirmation that the drop was intentional. The `held` field is
   * then ignored.
   */
  acceptsShrink: z.string().optional(),
  /** Set if an operator confirms the clock after a gap in the backups. `held` is then ignored. */
  acceptsGap: z.literal(true).optional(),
  /** The timeline that a restore in place or a failover has started. `held` is then ignored. */
  sighting: timelineSightingSchema.optional(),
  /** A repair of the source since this backup. `held` is then ignored. */
  repair: repairSchema.optional(),
  /** The promotion of the source's warm standby. `held` is then ignored. */
  promotion: z
    .object({ server: z.string(), database: z.string(), recoveryPoint: z.string(), dataTime: z.string(), at: isoTime })
    .optional(),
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
  /**
   * The age public keys for which this key rotation re-encrypted the `headers`. Any matching private key can use those
   * headers to decrypt every artifact in the recovery point's own `data/` folder.
   */
  recipients: z.array(z.string()).min(1),
  headers: z.array(z.object({ key: z.string(), header: z.string() })),
  workflowId: z.string(),
  runId: z.string(),
})
export type KeyRotationRecord = z.infer<typeof keyRotationRecordSchema>

/** The software that a restore of a recovery point needs, in addition to the programs of its driver. */
export interface RestoreNeeds {
  /** The major version of PostgreSQL. For a dump, later versions work too. */
  postgresql?: number
  extensions?: string[]
  programs?: string[]
}

/**
 * The summary of a recovery point in listings. The repository's index caches the summary, which can always be rebuilt
 * from the records.
 */
export interface PointSummary
  extends Pick<
      Manifest,
      'source' | 'id' | 'kind' | 'driver' | 'createdAt' | 'completedAt' | 'description' | 'schemaVersion' | 'tags'
    >,
    Pick<
      Manifest,
      | 'sizeBytes'
      | 'storedBytes'
      | 'fileCount'
      | 'counts'
      | 'parents'
      | 'deltaNumber'
      | 'takeover'
      | 'gap'
      | 'unappliedConfig'
    > {
  /** The repairs that the records of this recovery point name. */
  repairs?: Repair[]
  /** The shrunken tables that held a backup when this one was published. Use `listTableShrinks`. */
  tableShrinks?: TableShrink[]
  /** The unusual deletions and updates when this backup was published. Use `listTableChanges`. */
  tableChanges?: ListedTableChange[]
  /** The time (ISO 8601) of the last hold record with `acceptsGap`. */
  gapAcceptedAt?: string
  promotion?: Hold['promotion']
  /**
   * A large drop in the source's size (a possible data loss), as recorded in the manifest. An operator may since have
   * confirmed the drop as intentional. `findUnacceptedShrink` takes such confirmations into account.
   */
  shrink?: Shrink
  /**
   * The time (ISO 8601) up to which drops in the source's size are confirmed as intentional. If an operator confirmed
   * the size of this recovery point, the value is `createdAt`. Otherwise the value comes from the manifest.
   */
  shrinkAcceptedUpTo?: string
  /** As in the manifest's `consistency`. Use {@link getDataTime}. */
  dataTime?: string
  /** Number of items that the backup left out, if any. The manifest names them. */
  omitted?: number
  /** Number of items that the backup left out because they could not be read, if any. */
  unavailable?: number
  /** True if the backup lists its tables, and has none. */
  isEmpty?: true
  /**
   * True if a schedule started the backup. The kind does not show this, because a backup on request can have any kind.
   */
  isScheduled?: true
  /** The ID of the key that signed the manifest. Absent if the recovery point has no chunk index. */
  indexKeyId?: string
  /** As in the manifest's `consistency`. */
  pages?: Pick<PageReport, 'skippedPages' | 'isOutdated' | 'violation'>
  /** As in the manifest's `consistency`. */
  position?: TimelinePosition
  databases?: Manifest['consistency']['databaseOids']
  /** The other timelines that the records of this recovery point name. */
  sightings?: TimelineSighting[]
  /** Set by `markForks`. Not cached with the rest of the summary, because it depends on other recovery points. */
  fork?: ForkMark
  /**
   * The ID of a backup that this one builds on, and that its repository lacks. Set by `markMissingParents`. Not cached
   * with the rest of the summary.
   */
  missingParent?: string
  needs?: RestoreNeeds
  /** The pgBackRest label, if any. */
  label?: string
  /**
   * True if the recovery point is protected from deletion, either by a person or automatically because the source
   * shrank.
   */
  held: boolean
  /**
   * The storage classes, such as `GLACIER`, of the objects stored under this recovery point. Absent if all are in the
   * standard class. Not cached with the rest of the summary, because a storage class can change without any write by
   * Holdfast.
   */
  storageClasses?: string[]
  /**
   * The deepest verification that the recovery point passed. After a failed verification, `ok` is false until a
   * verification of at least the same depth passes.
   */
  verification?: { depth: VerificationDepth; at: string; ok: boolean }
  /**
   * True if the recovery point passed a test restore (verification depth `restore` or `full`) and has no unresolved
   * verification failure. A failure is resolved when a later verification passes at the same or a greater depth.
   */
  verified: boolean
  /** For a base backup: the last test of the WAL that leads to it. */
  walReplay?: WalReplay
  /**
   * Set if the recovery point was applied to a warm standby, last at `at`. With `isVerified`, it counts as verified for
   * the status and the RPO, and for nothing else.
   */
  applied?: { at: string; isVerified: boolean }
  /**
   * True if its digest method, or a verification, hold or key rotation, needs a newer version. No backup may then build
   * on it.
   */
  hasNewerRecords?: true
  /** IDs of the keys that signed the recovery point's manifest, verifications and holds. */
  signers?: string[]
}

/**
 * Returns the moment (ISO 8601) that the data of a recovery point is from. For a replica, that can be long before the
 * backup.
 */
export const getDataTime = ({ dataTime, createdAt }: Pick<PointSummary, 'dataTime' | 'createdAt'>): string =>
  dataTime !== undefined && Date.parse(dataTime) < Date.parse(createdAt) ? dataTime : createdAt

/** Returns the time at which a backup belongs in the history of its source (ISO 8601). */
export const getHistoryTime = ({
  kind,
  createdAt,
  consistency,
}: Pick<Manifest, 'createdAt'> & Partial<Manifest>): string =>
  (kind === 'recovered' && consistency?.dataTime) || createdAt
