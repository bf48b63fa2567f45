/**
 * Ages a repository with a simulated clock. The real planners decide on deltas and deletions, and the real writers sign
 * the records, which are modeled on the records of real backups. Data objects are empty.
 */
import { randomUUID } from 'node:crypto'
import { mkdirSync, utimesSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { setImmediate as yieldToEvents } from 'node:timers/promises'
import { resolveRetentionRules } from '../../src/config/merge-retention-settings.ts'
import type { SourceConfig } from '../../src/config/schema.ts'
import { sampleReport, toDeletionRecord } from '../../src/contract/retention-report.ts'
import { planDelta } from '../../src/core/points/delta-policy.ts'
import { formatPointId } from '../../src/core/points/ids.ts'
import type { AuditRecord } from '../../src/core/records/audit-record.ts'
import { type Manifest, manifestSchema, type PointSummary } from '../../src/core/records/schemas.ts'
import type { VerificationRecord } from '../../src/core/records/verification-record.ts'
import { planRetention } from '../../src/core/retention/retention-policy.ts'
import { DEFAULT_SEGMENT_BYTES, formatLsn, segmentName } from '../../src/core/wal/lsns.ts'
import { getLocalAuditWriter } from '../../src/repository/catalog/audit-log.ts'
import { createCatalog } from '../../src/repository/catalog/catalog.ts'
import { dataPrefix, manifestKey } from '../../src/repository/catalog/layout.ts'
import { createCatalogCache } from '../../src/repository/catalog/memory-cache.ts'
import { summarizePoint } from '../../src/repository/catalog/point-summary.ts'
import { type CatalogContext, signRecord } from '../../src/repository/catalog/signed-records.ts'
import { createFolderStore } from '../../src/repository/stores/folder/store.ts'
import type { Store } from '../../src/repository/stores/store.ts'
import { parseWalName, walFilePrefix, walRecordKey, walRecordSchema } from '../../src/repository/wal/layout.ts'

const MINUTE_MS = 60_000
const DAY_MS = 1440 * MINUTE_MS
const BACKUPS_PER_DAY = 96
/** A month with one segment a minute. */
const SEGMENTS = 30 * 1440
const SYSTEM_ID = '7000000000000000001'
/** The name of the archive, and of its source. */
export const AGED_ARCHIVE = 'cluster'

/** The records of real runs of one source. */
export interface SampleRecords {
  full: Manifest
  delta: Manifest
  verification: VerificationRecord
  backupAudit: AuditRecord
  verificationAudit: AuditRecord
}

interface AgingOptions extends Omit<CatalogContext, 'store'> {
  folder: string
  days: number
  settings: SourceConfig
  samples: SampleRecords
  signal: AbortSignal
}

type Simulation = Awaited<ReturnType<typeof openSimulation>>

/**
 * Writes the state after `days` of backups every 15 minutes, which end now, and a month of WAL.
 *
 * @returns The lowest and highest number of recovery points in the last week, the bytes of the audit log with its
 *   deletion records, the part of those bytes that is in the reports of runs, and the bytes that the lists of kept
 *   recovery points would have added.
 */
export async function ageRepository(options: AgingOptions) {
  const simulation = await openSimulation(options)
  const { days, settings, samples, signal } = options
  const start = Date.now() - days * DAY_MS
  const template = {
    ...summarizePoint(samples.delta, [], []),
    kind: 'scheduled',
    isScheduled: true,
    pages: undefined,
  } as const
  const keyId = options.signer?.keyId ?? ''

  let points: PointSummary[] = []
  const counts: number[] = []
  for (let step = 0; step < days * BACKUPS_PER_DAY; step++) {
    await yieldToEvents(undefined, { signal })
    const now = new Date(start + (step * DAY_MS) / BACKUPS_PER_DAY)
    simulation.clock.now = now
    const at = now.toISOString()
    const id = formatPointId(now, 'scheduled')
    const { chain = [], number } = planDelta(points, settings.deltas, keyId, +now)
    const parents = chain.map((parent) => parent.id)
    const verified = step % BACKUPS_PER_DAY === 0
    const point = {
      ...{ ...template, id, createdAt: at, completedAt: at, parents, deltaNumber: number, indexKeyId: keyId, verified },
      storedBytes: (number ? samples.delta : samples.full).storedBytes,
      verification: verified ? ({ depth: 'full', at, ok: true } as const) : undefined,
    }

    const { kept, pruned } = await prune(simulation, [point, ...points])
    points = kept
    counts.push(points.length)
    await simulation.audit('backup', {
      ...Object(samples.backupAudit.report),
      id,
      parents,
      pruned,
      storedIn: [{ repository: 'hot', id }],
    })
    if (verified) await simulation.audit('verifyRestore', Object(samples.verificationAudit.report))
  }

  for (const point of points) await writePoint(simulation, point)
  await writeWal(simulation)
  const lastWeek = counts.slice(-7 * BACKUPS_PER_DAY)
  return { ...simulation.totals, points: [Math.min(...lastWeek), Math.max(...lastWeek)] }
}

/** Opens a store that dates its files by the simulated clock, and skips the fsync that would be too slow. */
async function openSimulation(options: AgingOptions) {
  const { folder, repositoryId, samples } = options
  const clock = { now: new Date() }
  const totals = { auditBytes: 0, reportBytes: 0, keepListBytes: 0 }
  const write = (key: string, body: Buffer = Buffer.alloc(0)) => {
    const file = join(folder, key)
    mkdirSync(dirname(file), { recursive: true })
    writeFileSync(file, body)
    utimesSync(file, clock.now, clock.now)
    if (key.startsWith('holdfast/audit/')) totals.auditBytes += body.length
    return 'created' as const
  }
  const store: Store = { ...(await createFolderStore(folder)), put: async (key, body) => write(key, body) }
  const context = { ...options, store, cache: createCatalogCache() }
  const catalog = createCatalog(context)
  const audit = (workflow: string, report: object) => {
    const at = clock.now.toISOString()
    const run = { workflow, workflowId: `${workflow}/${samples.full.source}/logical-${at}`, runId: randomUUID() }
    const record = { ...run, at, subject: samples.full.source, outcome: 'success', report }
    totals.reportBytes += JSON.stringify(report).length
    return catalog.appendAuditRecord(getLocalAuditWriter(repositoryId), record)
  }
  return { ...context, catalog, clock, totals, write, audit }
}

async function prune({ settings, samples, clock, catalog, audit, totals }: Simulation, points: PointSummary[]) {
  const { source } = samples.full
  const plan = planRetention(points, resolveRetentionRules(settings, 'hot'), clock.now, { healthy: true })
  const deleted = plan.delete.map(({ id, reason }) => ({ id, reason }))
  if (deleted.length === 0) return { kept: points }

  const report = sampleReport({ source, keep: plan.keep, delete: deleted, locked: [], held: [] })
  await catalog.signDeletion(
    source,
    deleted.map(({ id }) => `${id}/manifest.json`),
  )
  await audit('retention', toDeletionRecord(report))
  totals.keepListBytes += JSON.stringify(report.keep).length
  const kept = points.filter((point) => !deleted.some(({ id }) => id === point.id))
  return { kept, pruned: [{ recoveryPoints: deleted, segments: 0 }] }
}

/** Writes a recovery point with as many objects as its sample. It has no usable index, so no real backup builds on it. */
async function writePoint(
  simulation: Simulation,
  { source, id, createdAt, parents, deltaNumber, verified }: PointSummary,
) {
  const { samples, clock, write, catalog } = simulation
  const sample = deltaNumber ? samples.delta : samples.full
  const artifacts = sample.artifacts
    .filter(({ key }) => key.includes(sample.id))
    .map((artifact) => ({ ...artifact, key: artifact.key.replace(sample.id, id), bases: undefined }))
  const times = { createdAt, completedAt: createdAt, workflowId: `backup/${source}/logical-${createdAt.slice(0, 19)}Z` }
  const manifest = {
    ...sample,
    ...times,
    id,
    kind: 'scheduled',
    parents,
    deltaNumber,
    artifacts,
    chunkIndex: undefined,
  } as const
  const { bytes, digest } = signRecord(simulation, manifestSchema, manifest)

  clock.now = new Date(createdAt)
  for (const { key } of artifacts) write(key)
  if ((deltaNumber ?? 0) % 2 === 0) write(`${dataPrefix(source, id)}chunk-index`)
  write(manifestKey(source, id), bytes)
  if (verified)
    await catalog.appendVerification({ ...samples.verification, id, completedAt: createdAt, manifestDigest: digest })
}

/** Writes the segments, and one base backup for each week of them. */
async function writeWal(simulation: Simulation): Promise<void> {
  const { samples, clock, write, signal } = simulation
  const {
    format,
    holdfastVersion,
    encryption,
    artifacts: [sample],
  } = samples.full
  const start = Date.now() - SEGMENTS * MINUTE_MS
  for (let number = 1; sample && number <= SEGMENTS; number++) {
    await yieldToEvents(undefined, { signal })
    clock.now = new Date(start + number * MINUTE_MS)
    const at = clock.now.toISOString()
    const name = segmentName({ timeline: 1, number })
    const file = parseWalName(`${SYSTEM_ID}/${name}`)
    const key = `${walFilePrefix(AGED_ARCHIVE, file)}1.zst.age`
    const artifact = { ...sample, key, plainBytes: DEFAULT_SEGMENT_BYTES, contentBlake3: sample.blake3 }
    const place = { archive: AGED_ARCHIVE, name, systemId: SYSTEM_ID, archivedAt: at, writtenAt: at }
    const record = { format, type: 'wal', holdfastVersion, encryption, artifact, ...place } as const
    write(key)
    write(walRecordKey(AGED_ARCHIVE, file), signRecord(simulation, walRecordSchema, record).bytes)
    if (number % (7 * 1440) !== 1) continue

    const id = formatPointId(clock.now, 'full')
    const lsn = formatLsn(BigInt(number * DEFAULT_SEGMENT_BYTES + 256))
    const backup = { label: id, walStart: name, walStop: name, archive: AGED_ARCHIVE }
    const manifest: Manifest = {
      ...{ ...samples.full, source: AGED_ARCHIVE, id, kind: 'full', driver: 'postgres-physical' },
      ...{ createdAt: at, completedAt: at, artifacts: [], chunkIndex: undefined },
      consistency: { time: at, systemId: SYSTEM_ID, lsn, backup },
    }
    write(manifestKey(AGED_ARCHIVE, id), signRecord(simulation, manifestSchema, manifest).bytes)
  }
}
