/**
 * Connects the warm standby of a source to its configuration and its repositories, and brings it to the newest backup.
 */
import { lstat, mkdir } from 'node:fs/promises'
import { hostname } from 'node:os'
import { join } from 'node:path'
import { digestWarmStandby } from '../config/digests.ts'
import { getSourceConfig, getWarmStandby, listSourceRepositories } from '../config/lookup.ts'
import type { Config } from '../config/schema.ts'
import { resolveServerConnection } from '../config/server-destination.ts'
import type { WarmStandbyState, WarmStandbyUpdate } from '../contract/warm-standby.ts'
import { type HoldfastError, errors, messageOf } from '../core/errors.ts'
import { markForks } from '../core/points/forked-history.ts'
import { plural, secondsSince } from '../core/format.ts'
import type { DriverContext } from '../core/progress.ts'
import { listStoredObjects, type Manifest, type PointSummary, type Shrink } from '../core/records/schemas.ts'
import { addRepairs } from '../core/points/repairs.ts'
import { newestFirst } from '../core/points/selection-rules.ts'
import { acceptShrinkCommand } from '../core/retention/shrink.ts'
import { describeVerificationFailure } from '../core/points/verification-failures.ts'
import { createDamageTest, listApplicablePoints, mergeListings, selectStandbyPoint } from '../core/warm-standby.ts'
import { type Warning, formatWarning, toWarnings } from '../core/warnings.ts'
import { estimatePromotion, getPointTime } from './promote-standby.ts'
import { listDifferences, updateRoles } from './standby-differences.ts'
import { planStandbyLoad } from './standby-load.ts'
import { type Standby, updateDetails } from './standby-record.ts'
import {
  type LockedStandby,
  type StandbyContext,
  dropLeftovers,
  formatFolderPrefix,
  getScratchRoot,
  requireFreeName,
  withStandbyLock,
} from './standby-server.ts'
import { type StandbyMove, describeSchema, findStandby, moveStandby } from './update-standby.ts'
import { quoteIdentifier } from '../postgres/sql/quote.ts'
import type { Catalog } from '../repository/catalog/catalog.ts'
import { writeIfPossible } from '../repository/catalog/signed-records.ts'
import type { Store, StoreReader } from '../repository/stores/store.ts'
import { createArtifactSource } from '../repository/stream/artifact-source.ts'
import { createCachingReader, pruneCache } from '../repository/stream/object-cache.ts'
import { withRepositoryTimeout } from '../config/select-readable-replica.ts'
import { checkNewerPoints } from '../repository/catalog/newer-records.ts'
import type { VerificationRecord } from '../core/records/verification-record.ts'
import { getLocalPath } from '../repository/stores/registry.ts'

/** The services that warm standby operations need. These operations run with or without Temporal. */
export interface StandbyServices {
  config: Config
  store(repository: string): Promise<Store>
  catalog(repository: string): Promise<Catalog>
  liveConnection(source: string): Promise<string>
}

/**
 * Connects to the server of a source's warm standby. Throws NOT_FOUND if the source has none, and SOURCE_UNREACHABLE.
 */
export async function openStandbyContext(
  { config }: StandbyServices,
  source: string,
  context: DriverContext,
): Promise<StandbyContext> {
  const { signal, onProgress, requireCurrent } = context
  const { source: settings, standby, server } = getWarmStandby(config, source)
  const connection = await resolveServerConnection(config, standby.server)
  return {
    signal,
    onProgress,
    requireCurrent,
    source,
    config: settings,
    settings: standby,
    connection,
    roles: server.roles,
  }
}

/** A recovery point, and the first repository of its source that has an undamaged copy, or else any copy. */
export type ReachablePoint = PointSummary & { repository: string }

/**
 * Lists the recovery points of a source in all its repositories at once.
 *
 * @returns The recovery points, and a warning for each repository that failed or did not answer within
 *   `timeoutSeconds`.
 */
export async function listReachablePoints(services: StandbyServices, source: string, timeoutSeconds?: number) {
  const warnings: Warning[] = []
  const list = async (repository: string): Promise<ReachablePoint[]> => {
    const scan = async () => {
      const { points, problems } = await (await services.catalog(repository)).scan(source)
      warnings.push(...checkNewerPoints(problems, points.at(-1)?.id))
      return points.map((point) => ({ ...point, repository }))
    }
    return withRepositoryTimeout(scan(), repository, timeoutSeconds).catch((error: unknown) => {
      warnings.push({
        id: 'repository-unreadable',
        message: `the repository ${repository} may have newer backups: ${messageOf(error)}`,
      })
      return []
    })
  }
  const listings = await Promise.all(listSourceRepositories(getSourceConfig(services.config, source)).map(list))
  const copies = listings.flat()
  return { points: markForks(addRepairs(mergeListings(listings), copies), copies), warnings }
}

/**
 * Opens a recovery point for reading.
 *
 * @param cacheDir - If given, `cachedArtifacts` keeps the objects that it reads in this folder.
 * @throws NOT_FOUND if the repository lacks the manifest.
 */
export async function openPoint(
  services: StandbyServices,
  { source, signal }: StandbyContext,
  { id, repository }: Pick<ReachablePoint, 'id' | 'repository'>,
  cacheDir?: string,
) {
  const [store, catalog] = await Promise.all([services.store(repository), services.catalog(repository)])
  const { manifest, digest: manifestDigest } = await catalog.readManifest(source, id)
  const { identityFile } = services.config.encryption
  let readBytes = 0
  const onBytes = (count: number) => {
    readBytes += count
  }
  const read = (from: StoreReader) =>
    createArtifactSource({ store: from, identityFile, findHeaders: catalog.headers(), signal, onBytes })
  const cachedArtifacts = cacheDir === undefined ? undefined : read(createCachingReader(store, cacheDir))
  return { point: { manifest, artifacts: read(store), cachedArtifacts }, manifestDigest, getReadBytes: () => readBytes }
}

/** Returns the folder with the cached objects of a standby. */
export const getCacheDir = (context: StandbyContext): string =>
  join(getScratchRoot(context), `${formatFolderPrefix(context)}cache`)

/**
 * Brings a standby to a recovery point. Unless the repository is a local folder, the objects that a difference reads
 * stay on this machine, still encrypted, because the next difference reads most of them again.
 */
export async function applyPoint(
  services: StandbyServices,
  locked: LockedStandby,
  standby: Standby | undefined,
  { id, repository, check }: Pick<ReachablePoint, 'id' | 'repository'> & { check: 'never' | 'due' | 'now' },
): Promise<StandbyMove & { manifestDigest: string; readBytes: number }> {
  const cacheDir = getCacheDir(locked)
  const hasCache = !getLocalPath(services.config.repositories[repository]) && (await ensureOwnDir(cacheDir))
  const { point, manifestDigest, getReadBytes } = await openPoint(
    services,
    locked,
    { id, repository },
    hasCache ? cacheDir : undefined,
  )
  await requireFreeName(locked, point.manifest)
  const move = await moveStandby(locked, standby, point, check)

  // A damaged file in the cache is one reason for a rebuild.
  if (hasCache) await pruneCache(cacheDir, move.method === 'rebuild' ? [] : listStoredObjects(point.manifest))
  return { ...move, manifestDigest, readBytes: getReadBytes() }
}

/**
 * Creates a private folder. Returns false if the name belongs to another user, as it can in a shared temporary folder.
 */
async function ensureOwnDir(dir: string): Promise<boolean> {
  await mkdir(dir, { recursive: true, mode: 0o700 })
  const stats = await lstat(dir)
  return stats.isDirectory() && stats.uid === process.getuid?.()
}

/** Describes why the backups since a shrink are not applied. */
export const describeHeldBack = (source: string, shrink: Shrink): string =>
  `the backups since ${shrink.id} are held back, because the source shrank. If that was intended: ${acceptShrinkCommand(source, shrink)}`

interface UpdateRequest extends Pick<VerificationRecord, 'source' | 'workflowId' | 'runId'> {
  /** If true, compares all rows even if that was done within the last day. */
  compare?: boolean
}

/**
 * Brings the warm standby of a source to the newest backup that is not held back, and records that in the repository.
 *
 * @throws NOT_FOUND if there is neither a standby nor a backup.
 * @throws SOURCE_UNFIT if the standby was promoted, or its server cannot hold the database.
 * @throws PREEMPTED if a promotion is running.
 */
export async function updateWarmStandby(
  services: StandbyServices,
  request: UpdateRequest,
  driver: DriverContext,
): Promise<WarmStandbyUpdate> {
  const { source, compare, workflowId, runId } = request
  const startedAt = performance.now()
  return withStandbyLock(await openStandbyContext(services, source, driver), 'update', async (locked) => {
    const old = await findStandby(locked)
    if (old) requireUnpromoted(locked, old)
    const leftovers = await dropLeftovers(locked)

    // The standby keeps its recovery point rather than going back to an older one.
    const { points, warnings } = await listReachablePoints(services, source)
    const { shrink } = listApplicablePoints(points, Date.now())
    const current = old?.point.manifest
    const id = selectStandbyPoint(points, current, Date.now())?.id ?? current?.id
    const point = points.find((listed) => listed.id === id)
    if (!point) throw noBackupError(source, warnings, current?.id)
    const { standby, manifestDigest, ...move } = await applyPoint(services, locked, old, {
      ...point,
      check: compare ? 'now' : 'due',
    })

    // An earlier attempt may have applied the rows and died before this record.
    const { manifest } = standby.point
    const catalog = await services.catalog(point.repository)
    const schemaVerifiedIn =
      standby.details.missingTables.length === 0 ? await findVerifiedSchema(services, manifest, points) : undefined
    const hasFailed = describeVerificationFailure(point, points) !== undefined
    if (move.method !== 'none' || !point.applied || (schemaVerifiedIn && !point.applied.isVerified && !hasFailed)) {
      const record = { source, id: point.id, manifestDigest, workflowId, runId, schemaVerifiedIn }
      const { error } = await writeIfPossible(() =>
        catalog.appendVerification(toRecord(record, manifest, secondsSince(startedAt))),
      )
      warnings.push(
        ...toWarnings('not-recorded', error && `no record says that ${point.id} was applied: ${error.message}`),
      )
    }

    const unverified = `${point.id} does not count as verified yet. A backup with this schema must pass a verification from scratch: holdfast verify ${source}`
    return {
      ...(await describeStandby(locked, standby)),
      ...(await findDifferences(locked, standby)),
      ...move,
      source,
      locationDigest: await digestWarmStandby(services.config, locked.settings),
      reason: move.reason && leftovers > 0 ? `${move.reason}, and an earlier load was interrupted` : move.reason,
      comparedAt: standby.details.comparedAt,
      isVerified: schemaVerifiedIn !== undefined && !hasFailed,
      seconds: secondsSince(startedAt),
      notes: [
        ...(move.method === 'rebuild' ? standby.details.notes : []),
        ...(schemaVerifiedIn || hasFailed ? [] : [unverified]),
      ],
      warnings: [
        ...warnings,
        ...(move.method === 'rebuild' ? standby.details.warnings : []),
        ...toWarnings(
          'verification-failed',
          createDamageTest(points)(point) ? describeDamage(source, point.id) : undefined,
        ),
        ...toWarnings('source-shrank', shrink && describeHeldBack(source, shrink)),
      ],
    }
  })
}

const describeDamage = (source: string, id: string): string =>
  `the stored objects of ${id} are damaged, so the standby may be its last good copy, and keeps it. Take a new backup: holdfast backup ${source} --verify full`

/** Limits the size of an update's result. */
const MAX_LISTED_DIFFERENCES = 100

/**
 * Repairs the roles that an update may change, and returns how the promoted standby would still differ from the backup.
 */
async function findDifferences(
  locked: LockedStandby,
  standby: Standby,
): Promise<Pick<WarmStandbyState, 'differences' | 'differenceCount'>> {
  // The plan of the promotion reads only the standby's record, and accepts what the server cannot hold.
  const planned = await planStandbyLoad(locked, standby.point, standby.database, true)
  const all = [...(await updateRoles(locked, planned, standby)), ...(await listDifferences(locked, planned, standby))]
  const sorted = all.toSorted((a, b) => Number(a.isAccepted ?? false) - Number(b.isAccepted ?? false))
  const differences = sorted.slice(0, MAX_LISTED_DIFFERENCES)
  await updateDetails({ ...locked, database: standby.database }, standby, { differences })
  return { differences, differenceCount: all.length }
}

async function describeStandby(context: StandbyContext, standby: Standby): Promise<WarmStandbyState> {
  const { manifest } = standby.point
  const promotionSeconds = await estimatePromotion(context, standby)
  return {
    server: context.settings.server,
    database: standby.database,
    recoveryPoint: manifest.id,
    dataTime: getPointTime(manifest),
    promotionSeconds,
  }
}

/** Throws SOURCE_UNFIT if the promotion of the standby has begun. */
export function requireUnpromoted({ source }: StandbyContext, { database, details }: Standby): void {
  if (details.phase === 'standby') return
  throw errors.sourceUnfit(
    `The promotion of the warm standby of ${source} has begun, so its rows can no longer change`,
    {
      object: database,
      next: `to finish it: holdfast warm-standby promote ${source}. To start again with a new standby: drop database ${quoteIdentifier(database)}`,
    },
  )
}

function noBackupError(source: string, unreachable: readonly Warning[], current: string | undefined): HoldfastError {
  const failed = `Cannot update the warm standby of ${source}`
  if (unreachable.length > 0)
    return errors.storeUnreachable(`${failed}: ${unreachable.map(formatWarning).join('; ')}`, { object: source })
  const problem = current
    ? `its recovery point ${current} is gone, and no newer one can be applied`
    : 'it has no backup that can be applied'
  return errors.notFound(`${failed}: ${problem}`, { object: source, next: `holdfast backup ${source}` })
}

/** Older verifications are unlikely to have the present schema. */
const MAX_SEARCHED_VERIFICATIONS = 3

/** Returns the ID of a recovery point that has the schema of `manifest`, and has passed a verification from scratch. */
async function findVerifiedSchema(services: StandbyServices, manifest: Manifest, points: readonly ReachablePoint[]) {
  const verified = points.filter(({ verified }) => verified).sort(newestFirst)
  for (const { id, repository } of verified.slice(0, MAX_SEARCHED_VERIFICATIONS)) {
    const other = await (await services.catalog(repository)).findManifest(manifest.source, id)
    if (other && describeSchema(other) === describeSchema(manifest)) return id
  }
  return undefined
}

type AppliedPoint = Pick<
  VerificationRecord,
  'source' | 'id' | 'manifestDigest' | 'workflowId' | 'runId' | 'schemaVerifiedIn'
>

function toRecord(applied: AppliedPoint, { content }: Manifest, seconds: number): VerificationRecord {
  const tables = `the digests of ${plural(Object.keys(content?.tables ?? {}).length, 'table')}`
  return {
    ...{ format: 'holdfast/v1', type: 'verification', ...applied, method: 'warm-standby', depth: 'list', ok: true },
    ...{
      startedAt: new Date(Date.now() - seconds * 1000).toISOString(),
      completedAt: new Date().toISOString(),
      seconds,
    },
    location: hostname(),
    checks: [{ id: 'warm-standby', name: 'rows in the warm standby', ok: true, expected: tables, actual: tables }],
  }
}
