/** The log that an engine ships with `holdfast wal-push`, in the repositories that have copies of its points. */
import { listReplicatedArchives, listArchiveRepositories } from '../src/config/logs.ts'
import { createVerifier } from '../src/catalog/signing.ts'
import { HoldfastError } from '../src/core/errors.ts'
import { replicateWal } from '../src/wal/copy.ts'
import { readPointInventory, type AssessedPoint, mergeInventories } from './archive-expiry.ts'
import { type AttemptContext, withProgress } from './context.ts'
import { readFormerSourcePoints } from './log-points.ts'
import { type WalArchiveAnalysis, analyzeWalArchive } from './logs.ts'
import { type Services, getSourceConfig } from './services.ts'

interface WalRoute {
  source: string
  to: string
}

/** The result of replicating one `holdfast wal-push` archive. */
export interface WalArchiveReplicationReport {
  archive: string
  segments: number
  bytes: number
  /** Segments that the replica still lacks, with the reasons. */
  problems?: string[]
}

export function createWalReplicationActivities(services: Services) {
  const { config } = services
  return {
    /** Replicates the missing WAL segments that the recovery points in the repository `to` need. */
    async copyLogs({ source, to }: WalRoute): Promise<WalArchiveReplicationReport[]> {
      return withProgress(async (context) => {
        const done: WalArchiveReplicationReport[] = []
        const own = await readPointInventory(services, source, to)
        for (const archive of listReplicatedArchives(config, getSourceConfig(config, source), to)) {
          const { points } = mergeInventories([own, await readFormerSourcePoints(services, { source, archive }, to)])
          done.push(await replicateWalArchive(services, { source, to, archive }, points, context))
        }
        return done
      })
    },
  }
}

/** Replicates one archive from its own repository. Falls back to other replicas for damaged or missing segments. */
async function replicateWalArchive(
  services: Services,
  { source, to, archive }: WalRoute & { archive: string },
  points: AssessedPoint[],
  context: AttemptContext,
): Promise<WalArchiveReplicationReport> {
  const { signal, host } = context
  // No `before` is passed, so even recent segments are skipped if no recovery point needs them.
  const analyze = (repository: string) => analyzeWalArchive(services, { source, archive, repository }, { points, host })
  const verifier = createVerifier(services.config.signing.publicKeys)
  const options = { signal, onProgress: context.onProgress.bind(context), bandwidth: services.limits(to).bandwidth }
  const damaged = new Map<string, string>()
  const done: WalArchiveReplicationReport = { archive, segments: 0, bytes: 0 }
  let destination = await analyze(to)
  const [own, ...others] = listArchiveRepositories(services.config, archive).filter((place) => place !== to)
  for (const place of own === undefined || destination.left !== undefined ? [] : [own, ...others]) {
    const origin = place === own ? await analyze(place) : await analyze(place).catch(ignoreReplicaError)
    if (!origin) continue
    const sent = await replicateWal(
      { archive, store: origin.store, verifier },
      destination.store,
      listMissingSegments(origin, destination),
      options,
    )
    done.segments += sent.segments
    done.bytes += sent.bytes
    for (const { name, message } of sent.unsound) damaged.set(name, damaged.get(name) ?? message)
    if (sent.segments > 0) destination = await analyze(to)
    for (const { name } of destination.held) damaged.delete(name)
    if (damaged.size === 0 && !destination.missing) break
  }
  const problems = describeWalProblems(archive, destination, damaged)
  return { ...done, ...(problems.length > 0 && { problems }) }
}

function listMissingSegments(origin: WalArchiveAnalysis, destination: WalArchiveAnalysis): string[] {
  const settled = new Set([...origin.go, ...destination.held.map(({ name }) => name)])
  return origin.held.map(({ name }) => name).filter((name) => !settled.has(name))
}

/** Ignores the failure of another replica, which is only a fallback. */
function ignoreReplicaError(error: unknown): undefined {
  if (!(error instanceof HoldfastError) || error.code === 'CANCELLED') throw error
}

/** Limit for each kind of problem, which bounds the workflow history and the audit record. */
const MAX_PROBLEMS_LISTED = 20

function describeWalProblems(archive: string, { missing }: WalArchiveAnalysis, unsound: ReadonlyMap<string, string>): string[] {
  const lost = [...unsound].map(([name, message]) => `Cannot copy ${name} of ${archive}: ${message}`)
  const gaps = missing?.gaps.map(
    ({ from, to }) => `entries ${from} to ${to} of ${archive} are missing: later moments cannot be recovered from ${missing.after}`,
  )
  return [lost, gaps ?? []].flatMap((all) => [
    ...all.slice(0, MAX_PROBLEMS_LISTED),
    ...(all.length > MAX_PROBLEMS_LISTED ? [`and ${all.length - MAX_PROBLEMS_LISTED} more of ${archive}`] : []),
  ])
}
