/**
 * Keeps the audit log in every repository. A record is appended in one repository that answers, and copied unchanged to
 * the others. Each machine has one chain per repository, and only that repository assigns the chain's numbers, so a
 * partition cannot fork a chain.
 */
import { setTimeout as delay } from 'node:timers/promises'
import type { RepositoryConfig } from '../config.ts'
import { errors, hasErrorCode, messageOf } from '../../core/errors.ts'
import { logger } from '../../util/logging/logger.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { withoutWatchdog } from '../../util/concurrency/watchdog.ts'
import { type AuditKey, getLocalAuditWriter, type Located, mergeAuditKeys, type NewAuditRecord } from './audit-log.ts'
import type { Catalog } from './catalog.ts'
import type { Store } from '../stores/store.ts'
import { tryRepositories } from '../try-repositories.ts'

type ConfiguredRepositories = { repositories: Record<string, RepositoryConfig> }

/** Opens repositories by name. */
export interface RepositoryOpener {
  store(repository: string): Promise<Store>
  catalog(repository: string): Promise<Catalog>
}

type AuditPosition = Pick<AuditKey, 'writer' | 'number'>

/** How long an append waits for a repository if another one has answered. */
const STRAGGLER_WAIT_MS = 1_000
/** The same for a comparison, which no run waits for and which must include distant repositories. */
const COMPARE_WAIT_MS = 10_000
/**
 * How often the repositories are compared if this process knows of no missing copy. Other processes may have left one.
 */
const COMPARE_INTERVAL_MS = 3_600_000
/** The number of records at the end of each chain that such a comparison covers. */
const COMPARED_RECORDS = 500
/** How often the whole logs are compared. */
const FULL_PASS_INTERVAL_MS = 7 * 24 * 3_600_000

/**
 * The time at which each repository was last compared with the others, by repository ID. Removed if the repository
 * misses a record.
 */
const comparedAt = new Map<string | undefined, number>()
/** The same for the whole log. Removed if a comparison could not copy everything. */
const fullPassAt = new Map<string | undefined, number>()
/**
 * The ID checks in progress, by repository ID. Callers share them, so that only the first one waits for a silent
 * repository.
 */
const pendingChecks = new Map<string, { answer: Promise<unknown>; overdue: Promise<unknown> }>()

/**
 * Appends a record in the first repository that accepts it, and copies it to the others that answer. `catchUpAuditLogs`
 * makes the remaining copies later.
 *
 * @param options - `preferred` is the repository to try first. For `isRetry`, see `Catalog.appendAuditRecord`.
 * @throws The error of a repository if none accepts the record.
 */
export async function appendToAuditLogs(
  services: RepositoryOpener,
  config: ConfiguredRepositories,
  record: NewAuditRecord,
  { preferred, isRetry }: { preferred?: string; isRetry?: boolean },
): Promise<AuditPosition> {
  const all = Object.keys(config.repositories).sort((a, b) => Number(b === preferred) - Number(a === preferred))
  const answering = all.length > 1 ? await findAnswering(services, config, all) : all
  const { found, failures } = await tryRepositories(answering, async (home) => {
    const writer = getLocalAuditWriter(config.repositories[home]?.id)
    const others = await Promise.all(answering.filter((name) => name !== home).map((name) => services.catalog(name)))
    return {
      home,
      writer,
      number: await (await services.catalog(home)).appendAuditRecord(writer, record, isRetry, others),
    }
  })
  if (!found)
    throw failures[0]?.error ?? errors.configInvalid('Cannot write the audit record: no repository is configured')
  const { home, ...position } = found
  await mapConcurrently(all, async (name) => {
    if (!answering.includes(name)) comparedAt.delete(config.repositories[name]?.id)
    else if (name !== home) await copyRecords(services, config, name, [{ ...position, repositories: [home] }])
  })
  return position
}

/**
 * Copies the records that a repository lacks from the other repositories that answer. Sends no request if there is only
 * one repository, or if all were compared within the last hour and have missed no record since.
 *
 * @throws The error of a repository if none answers, or if a listing fails.
 */
export async function catchUpAuditLogs(
  services: RepositoryOpener,
  config: ConfiguredRepositories,
  signal?: AbortSignal,
): Promise<void> {
  const all = Object.keys(config.repositories)
  const getId = (name: string) => config.repositories[name]?.id
  const isDue = (name: string) => Date.now() - (comparedAt.get(getId(name)) ?? 0) > COMPARE_INTERVAL_MS
  if (all.length < 2 || !all.some(isDue)) return
  const answering = await findAnswering(services, config, all, COMPARE_WAIT_MS)
  if (answering.length < 2 || !answering.some(isDue)) return
  // Set before the listing, so that a record that is missed meanwhile causes another comparison.
  for (const name of all)
    if (answering.includes(name)) comparedAt.set(getId(name), Date.now())
    else comparedAt.delete(getId(name))

  // The ends of the chains are enough, unless a repository lacks even the oldest of those records.
  const list = (newest?: number) =>
    listMergedKeys(services, answering, newest).catch((error: unknown) => {
      for (const name of answering) comparedAt.delete(getId(name))
      throw error
    })
  const isFullPassDue = answering.some(
    (name) => Date.now() - (fullPassAt.get(getId(name)) ?? 0) > FULL_PASS_INTERVAL_MS,
  )
  const recent = isFullPassDue ? undefined : selectComparable(await list(COMPARED_RECORDS), answering.length)
  const keys = recent ?? (await list())

  await mapConcurrently(answering, async (name) => {
    const missing = keys.filter(({ repositories }) => !repositories.includes(name))
    if (!(await copyRecords(services, config, name, missing, signal))) fullPassAt.delete(getId(name))
    else if (!recent) fullPassAt.set(getId(name), Date.now())
  })
}

/** Lists the records of several repositories oldest first, because readers order copies by their modification time. */
async function listMergedKeys(services: RepositoryOpener, names: string[], newest?: number): Promise<Located[]> {
  const list = async (name: string) => [name, await (await services.catalog(name)).listAuditKeys(newest)] as const
  return mergeAuditKeys(await mapConcurrently(names, list)).reverse()
}

/**
 * Returns the records that the shortened listings of all repositories cover. Returns undefined if a repository may also
 * lack earlier records.
 */
function selectComparable(keys: Located[], repositoryCount: number): Located[] | undefined {
  const chains = [...Map.groupBy(keys, ({ writer }) => writer).values()].map((chain) =>
    chain.sort((a, b) => a.number - b.number).slice(-COMPARED_RECORDS),
  )
  const isCovered = (chain: Located[]) =>
    chain.length < COMPARED_RECORDS || chain[0]?.repositories.length === repositoryCount
  const covered = new Set(chains.flat())
  return chains.every(isCovered) ? keys.filter((key) => covered.has(key)) : undefined
}

/**
 * Returns the repositories that confirm their ID, in the given order. Throws the error of the first repository if none
 * does.
 */
async function findAnswering(
  services: RepositoryOpener,
  config: ConfiguredRepositories,
  names: string[],
  minWaitMs = 0,
): Promise<string[]> {
  const answered = new Set<string>()
  const checks = names.map((name) => {
    const key = config.repositories[name]?.id ?? name
    const check = pendingChecks.get(key) ?? {
      answer: withoutWatchdog(async () => (await services.catalog(name)).checkRepositoryId(0)).finally(() =>
        pendingChecks.delete(key),
      ),
      overdue: waitInSteps(STRAGGLER_WAIT_MS),
    }
    pendingChecks.set(key, check)
    return { ...check, answer: check.answer.then(() => answered.add(name)) }
  })
  await Promise.any(checks.map(({ answer }) => answer)).catch((error: AggregateError) =>
    Promise.reject(error.errors[0]),
  )
  const minWait = delay(minWaitMs, undefined, { ref: false })
  await Promise.allSettled(checks.map(({ answer, overdue }) => Promise.race([answer, overdue.then(() => minWait)])))
  return names.filter((name) => answered.has(name))
}

/** Waits in short steps, so that a stall of this process does not use up the time. */
async function waitInSteps(ms: number): Promise<void> {
  for (let waited = 0; waited < ms; waited += 100) await delay(100, undefined, { ref: false })
}

/**
 * Copies records to the repository `to`. A failure is logged, because the records are safe in their repositories and
 * are copied later. Returns false after a failure.
 */
async function copyRecords(
  services: RepositoryOpener,
  config: ConfiguredRepositories,
  to: string,
  keys: (AuditPosition & { repositories: string[] })[],
  signal?: AbortSignal,
): Promise<boolean> {
  try {
    const catalog = await services.catalog(to)
    await mapConcurrently(keys, async ({ writer, number, repositories }) => {
      for (const from of repositories)
        if (signal?.aborted || (await catalog.copyAuditRecord(await services.store(from), writer, number))) return
    })
    return true
  } catch (error) {
    // A repository that refuses writes is not listed again before the next regular comparison.
    if (hasErrorCode(error, 'STORE_UNREACHABLE')) comparedAt.delete(config.repositories[to]?.id)
    logger('audit').warn(
      { repository: to, error: messageOf(error) },
      'cannot copy audit records; they are copied later',
    )
    return false
  }
}
