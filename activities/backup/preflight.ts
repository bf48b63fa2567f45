/** Checks the source and the repository quota before a backup. */
import type { NewBackup } from '../../src/repository/catalog/select-backup-base.ts'
import { createSemaphore, type Semaphore } from '../../src/util/concurrency/semaphore.ts'
import {
  canUseBase,
  estimateNextBackup,
  listChainIds,
  planDelta,
  usesDeltas,
} from '../../src/core/points/delta-policy.ts'
import { errors } from '../../src/core/errors.ts'
import type { PointKind } from '../../src/core/points/ids.ts'
import type { PointSummary } from '../../src/core/records/schemas.ts'
import { checkRepositoryQuota, computeRepositoryUsage, type PlannedBackup } from '../../src/core/retention/quota.ts'
import type { AttemptContext } from '../runtime/heartbeat-context.ts'
import { runInSlot } from '../runtime/concurrency-limit.ts'
import { getSourceConfig, resolveRepositoryName, type Services } from '../runtime/services.ts'
import { toWarnings } from '../../src/core/warnings.ts'

/** The backup to check. `kind` defaults to `manual`. */
export type PreflightInput = { source: string; kind?: PointKind; repository?: string }

const PREFLIGHTS_PER_SERVER = 4
const preflightSlots = new Map<string, Semaphore>()

/**
 * After an outage, the schedules of all databases of a server source start at once. Their preflights must not use up
 * its connections.
 */
export function limitPreflights<T>(
  { config }: Services,
  { source }: PreflightInput,
  preflight: () => Promise<T>,
): Promise<T> {
  const server = config.discovered?.get(source)?.server
  if (server === undefined) return preflight()
  const slots = preflightSlots.get(server) ?? createSemaphore(PREFLIGHTS_PER_SERVER)
  preflightSlots.set(server, slots)
  return runInSlot(slots, preflight)
}

/**
 * Checks the source and the repository quota before a backup. In the result, `warnings` and `quotaWarning` make the run
 * degraded; `notes` do not.
 *
 * @throws SOURCE_UNFIT if a required check fails.
 * @throws REPOSITORY_FULL if the backup would exceed the quota.
 */
export async function runPreflight(
  services: Services,
  context: AttemptContext,
  { source, kind = 'manual', repository }: PreflightInput,
) {
  const driver = await services.driver(source, context.host, undefined, repository)
  const { checks, estimateBytes, versions } = await driver.preflight(context)
  const failed = checks.filter(({ ok }) => !ok)
  const blocking = failed.filter(({ required }) => required)
  if (blocking.length > 0)
    throw errors.sourceUnfit(
      `Cannot back up ${source}: ${blocking.map(({ name, detail }) => `${name}: ${detail}`).join('; ')}`,
      {
        object: source,
        next: blocking[0]?.next,
      },
    )
  const describe = (report?: 'note') =>
    failed
      .filter((check) => check.report === report)
      .map(({ name, detail, next }) => `${name}: ${detail}${next ? `. Next: ${next}` : ''}`)
  const quotaWarning = await checkQuota(services, { source, kind, estimateBytes }, driver, repository)
  return {
    estimateBytes,
    versions,
    warnings: toWarnings('check-failed', ...describe()),
    notes: describe('note'),
    quotaWarning,
  }
}

/**
 * Checks a planned backup against the repository's size limit, if it has one.
 *
 * @returns A warning if the repository is nearly full.
 * @throws REPOSITORY_FULL if the backup is refused.
 */
export async function checkQuota(
  services: Services,
  request: PlannedBackup,
  driver?: NewBackup['driver'],
  replica?: string,
): Promise<string | undefined> {
  const { deltas } = getSourceConfig(services.config, request.source)
  const repository = resolveRepositoryName(services.config, request.source, replica)
  const limit = services.config.repositories[repository]?.limit
  if (!limit) return undefined
  const catalog = await services.catalog(repository)
  const estimateStoredBytes = (points: PointSummary[]) => {
    if (!driver || !usesDeltas(driver.increments)) return undefined
    const own = points.filter(({ source }) => source === request.source)
    const { keyId } = services.config.signing
    const { chain } = canUseBase(request.kind, driver.increments)
      ? planDelta(own, deltas, keyId, Date.now(), request.kind)
      : {}
    return estimateNextBackup(own, listChainIds(chain?.at(-1)))
  }
  const check = (points: PointSummary[]) =>
    checkRepositoryQuota(computeRepositoryUsage(repository, limit, points), points, {
      ...request,
      storedBytes: estimateStoredBytes(points),
    })
  const recent = await catalog.listRecentPoints(request.source)
  try {
    return check(recent)
  } catch {
    // Only a current listing may refuse a backup, because an operator may have just pruned another source.
    return check(await catalog.listPoints())
  }
}
