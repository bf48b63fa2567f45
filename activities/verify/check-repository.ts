/** Activities that check the objects of a repository, and repair them from other repositories. */
import { getConfigEntry, listArchiveOwners, listSourceRepositories } from '../../src/config/lookup.ts'
import type {
  CheckCounts,
  CheckExtent,
  CheckScope,
  DamagedObject,
  RepairedObject,
  ScopeDamage,
} from '../../src/contract/repository-check.ts'
import { HoldfastError } from '../../src/core/errors.ts'
import type { RecordedCheck } from '../../src/repository/catalog/check-records.ts'
import { CATALOG_ROOT, parsePointKey } from '../../src/repository/catalog/layout.ts'
import { writeIfPossible } from '../../src/repository/catalog/signed-records.ts'
import { createVerifier } from '../../src/repository/catalog/signing.ts'
import { createInspection, type FoundDamage, type InspectionOptions } from '../../src/repository/check/inspection.ts'
import { checkOtherRecords } from '../../src/repository/check/other-records.ts'
import { checkRecoveryPoints } from '../../src/repository/check/recovery-points.ts'
import { type RepairJob, repairObject } from '../../src/repository/check/repair.ts'
import { checkWalArchive } from '../../src/repository/check/wal-archive.ts'
import { compareKeys } from '../../src/repository/stores/store.ts'
import { isWalKey, parseWalKey, WAL_ROOT } from '../../src/repository/wal/layout.ts'
import { requireOwnership } from '../../src/temporal/repository-ownership.ts'
import { resolveRepositoryHost } from '../backup/source-host.ts'
import { type AttemptContext, withContext } from '../runtime/heartbeat-context.ts'
import { openSourceRepository, type Services } from '../runtime/services.ts'
import { markDamagedWal } from './damaged-wal.ts'
import { clearDamage, recordDamage } from './record-result.ts'
import { isDamaged } from '../../src/core/points/verification-failures.ts'
import type { PointSummary } from '../../src/core/records/schemas.ts'

interface ScopeRequest {
  repository: string
  /** The scope, with the damage that is known of it. */
  scope: ScopeDamage
  extent: CheckExtent
  /** The maximum length of each list in the result. */
  limit: number
}

type Refusal = Pick<DamagedObject, 'refusal' | 'isRepairable'>

const MAX_LISTED_POINTS = 10

/** The activities of the repository check. */
export type RepositoryCheckActivities = ReturnType<typeof createRepositoryCheckActivities>

/** Creates the activities of the repository check. All are idempotent. */
export function createRepositoryCheckActivities(services: Services) {
  const { config } = services
  return {
    /**
     * Returns the named repository, or all, each with the host whose worker checks it. Without a host, any data worker
     * does. Throws NOT_FOUND for an unknown name.
     */
    async listRepositories({ repository: only }: { repository?: string }) {
      if (only !== undefined) getConfigEntry('repository', config.repositories, only)
      const names = only === undefined ? Object.keys(config.repositories) : [only]
      return Promise.all(
        names.map(async (repository) => ({ repository, host: await selectHost(services, repository) })),
      )
    },

    /** Lists the scopes of a repository with their known damage. Throws REPOSITORY_MISMATCH for an unmounted disk. */
    planCheck: withContext(async ({ repository }: { repository: string }, context) => {
      const catalog = await services.catalog(repository)
      await catalog.checkRepositoryId()
      const { lastPart = 0, damaged = [] } = (await catalog.findLastCheck()) ?? {}
      const scopes = (await listScopes(services, repository, context)).map(({ kind, name }) => {
        const known = damaged.find((scope) => scope.kind === kind && scope.name === name)
        const sources = { source: [name], archive: listArchiveOwners(config, name), records: [] }[kind]
        return { scope: known ?? { kind, name, damage: [], damageCount: 0 }, sources }
      })
      return { scopes, lastPart, pruneHost: config.pruneHost }
    }),

    /** Checks one scope, and marks the recovery points whose data is damaged, so that restores prefer a replica. */
    checkScope: withContext(
      async (request: ScopeRequest, context): Promise<{ scope: ScopeDamage; counts: CheckCounts }> => {
        const options = await openScope(services, request, context)
        const { found, counts } = await inspectScope(services, request, options)
        await markWalDamage(services, request, found)
        return { scope: await concludeScope(request, options, context, found), counts }
      },
    ),

    /** Repairs one scope, and returns the damage that remains. Throws TAKEN_OVER in a replaced control plane. */
    repairScope: withContext((request: ScopeRequest, context) => repairScope(services, request, context)),

    /** Stores the result of a check. Returns the reason if the repository accepts no record. */
    async recordCheck({ repository, ...check }: RecordedCheck & { repository: string }): Promise<{ problem?: string }> {
      const catalog = await services.catalog(repository)
      return { problem: (await writeIfPossible(() => catalog.recordCheck(check))).error?.message }
    },
  }
}

const listUsers = ({ config }: Services, repository: string): string[] =>
  Object.entries(config.sources).flatMap(([name, source]) =>
    listSourceRepositories(source).includes(repository) ? name : [],
  )

/** Prefers a data worker to a database host. An installation whose sources all have a host may have no data worker. */
async function selectHost(services: Services, repository: string): Promise<string | undefined> {
  const users = listUsers(services, repository)
  const sources = users.length > 0 ? users : Object.keys(services.config.sources)
  const hosts = await Promise.all(sources.map((source) => resolveRepositoryHost(services.config, source)))
  return hosts.includes(undefined) ? undefined : hosts[0]
}

/** Lists the sources and archives that the repository should have, and the retired ones that it still has. */
async function listScopes(services: Services, repository: string, { signal }: AttemptContext): Promise<CheckScope[]> {
  const store = await services.store(repository)
  const sources = new Set(listUsers(services, repository))
  for await (const { key } of store.list(CATALOG_ROOT)) {
    signal.throwIfAborted()
    const point = parsePointKey(key)
    if (point) sources.add(point.source)
  }
  const archives = new Set<string>()
  for await (const { key } of store.list(WAL_ROOT)) {
    signal.throwIfAborted()
    if (isWalKey(key)) archives.add(key.slice(WAL_ROOT.length, key.indexOf('/', WAL_ROOT.length)))
  }
  return [
    ...[...sources].map((name) => ({ kind: 'source', name }) as const),
    ...[...archives].map((name) => ({ kind: 'archive', name }) as const),
    { kind: 'records', name: 'other records' },
  ]
}

async function openScope(
  services: Services,
  { repository, scope: { damage, damageCount }, extent }: ScopeRequest,
  { signal, onProgress }: AttemptContext,
): Promise<InspectionOptions> {
  const { repositories, signing } = services.config
  return {
    store: await services.store(repository),
    catalog: await services.catalog(repository),
    repositoryId: repositories[repository]?.id,
    verifier: createVerifier(signing.publicKeys),
    // Only a complete read finds the known damage again that the list had no room for.
    extent:
      damageCount > damage.length && damage.some(({ isMissing, isMarked }) => !isMissing && !isMarked) ? 'all' : extent,
    suspects: new Set(damage.map(({ key }) => key)),
    intact: new Set(),
    signal,
    onProgress,
  }
}

async function inspectScope(services: Services, { scope: { kind, name } }: ScopeRequest, options: InspectionOptions) {
  const inspection = createInspection(options)
  const checks = {
    source: () => checkRecoveryPoints(inspection, name),
    records: () => checkOtherRecords(inspection),
    archive: async () => checkWalArchive(inspection, name, await listArchiveUsers(services, options, name)),
  }
  const found = await checks[kind]()
  // On a disk that was unmounted meanwhile, everything would seem missing, or nothing.
  await options.catalog.checkRepositoryId()
  return { found, counts: inspection.counts }
}

/** Lists the recovery points that use an archive: those in the same repository, or else the sources' own. */
async function listArchiveUsers(services: Services, { catalog }: InspectionOptions, archive: string) {
  const listings = listArchiveOwners(services.config, archive).map(async (source) => {
    const points = await catalog.listPoints(source)
    return points.length > 0 ? points : (await openSourceRepository(services, source)).catalog.listPoints(source)
  })
  const current = (await Promise.all(listings)).flat()

  // A source may have used the archive before it was renamed.
  const isFormer = ({ source, driver }: PointSummary) =>
    !services.config.sources[source] && driver === current[0]?.driver
  return [...current, ...(await catalog.listPoints()).filter(isFormer)]
}

/** Takes the damaged files of an archive out of its recovery windows. */
async function markWalDamage(services: Services, { repository, scope }: ScopeRequest, found: FoundDamage[]) {
  if (scope.kind !== 'archive') return
  const names = found.flatMap(({ target, isNeeded }) => (isNeeded && parseWalKey(scope.name, target.key)?.name) || [])
  await markDamagedWal(services, { archive: scope.name, repository }, new Set(names))
}

/** Updates the marks of the recovery points, and returns the worst damage of a scope. */
async function concludeScope(
  { scope: { kind, name, damage: known }, limit }: ScopeRequest,
  { catalog, intact }: InspectionOptions,
  { workflowId, runId, requireCurrent }: AttemptContext,
  found: (FoundDamage & Refusal)[],
  repaired: RepairedObject[] = [],
): Promise<ScopeDamage> {
  const data = found.filter(({ target, isNeeded }) => isNeeded && !('validate' in target))
  const marks = new Map(data.map(({ target, problem }) => [target.key, problem]))
  const marked = new Set<string>()
  if (kind === 'source') {
    const run = { source: name, depth: 'read', workflowId, runId } as const
    await requireCurrent()
    await clearDamage(catalog, { intact, repaired: new Set([...known, ...repaired].map(({ key }) => key)) }, run)
    await recordDamage(catalog, marks, run)
    for (const { id } of (await catalog.listPoints(name)).filter(isDamaged)) marked.add(`${name}/${id}`)
  }

  const rank = ({ isNeeded, isMissing }: FoundDamage) => (isNeeded ? 0 : 2) + (isMissing ? 1 : 0)
  const worst = found.toSorted((a, b) => rank(a) - rank(b) || compareKeys(a.target.key, b.target.key)).slice(0, limit)
  const damage = worst.map(({ target: { key }, points, ...details }) => ({
    ...details,
    key,
    points: points.slice(0, MAX_LISTED_POINTS),
    pointCount: points.length,
    isMarked: (marked.size > 0 && marks.has(key) && points.every((point) => marked.has(point))) || undefined,
  }))
  return { kind, name, damage, damageCount: found.length }
}

async function repairScope(services: Services, request: ScopeRequest, context: AttemptContext) {
  await requireOwnership(services)
  const repaired: RepairedObject[] = []
  const job: RepairJob = {
    ...(await openScope(services, request, context)),
    isRepair: true,
    repositories: services,
    others: Object.keys(services.config.repositories).filter((name) => name !== request.repository),
    unreachable: new Map(),
    bandwidth: services.limits(request.repository).bandwidth,
    requireCurrent: context.requireCurrent,
    onRepaired: (object) => repaired.push(object),
  }

  // A repaired record can reveal further damage. The result is what a pass finds after the last repair.
  const refusals = new Map<string, Refusal | undefined>()
  for (;;) {
    const { found } = await inspectScope(services, request, job)
    const untried = found.filter(({ target }) => !refusals.has(target.key))
    if (untried.length === 0) {
      const remaining = found.map((damage) => ({ ...damage, ...refusals.get(damage.target.key) }))
      await markWalDamage(services, request, remaining)
      const scope = await concludeScope(request, job, context, remaining, repaired)
      return { scope, repaired: repaired.slice(0, request.limit), repairedCount: repaired.length }
    }
    for (const { target } of untried) {
      context.signal.throwIfAborted()
      job.suspects.add(target.key)
      refusals.set(target.key, await repairObject(job, target).then(() => undefined, toRefusal))
    }
  }
}

/** One object that cannot be repaired must not stop the repair of the others. */
function toRefusal(error: unknown): Refusal {
  if (!(error instanceof HoldfastError) || error.retryable || error.code === 'CANCELLED') throw error
  return { refusal: error.message, isRepairable: error.details['isRepairable'] === true || undefined }
}
