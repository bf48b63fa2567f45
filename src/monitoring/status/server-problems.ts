/** Asks the live server of a physical source what will break its next base backup or a replay, and reports that. */
import { setTimeout as delay } from 'node:timers/promises'
import { getSourceConfig } from '../../config/lookup.ts'
import type { Config } from '../../config/schema.ts'
import { findSourceGroup } from '../../config/sites.ts'
import type { ServerProblem } from '../../contract/server-problems.ts'
import { findNewestPoint } from '../../core/points/selection-rules.ts'
import type { Source } from '../../drivers/source.ts'
import type { CatalogProvider } from '../../repository/catalog/catalog.ts'
import { findWalStream } from '../../temporal/wal-streams.ts'
import { withoutWatchdog } from '../../util/concurrency/watchdog.ts'
import { redact } from '../../util/logging/redaction.ts'

type ServerServices = CatalogProvider & { driver(source: string): Promise<Pick<Source, 'pointInTime'>> }

const PROBE_TIMEOUT_MS = 20_000
/**
 * How long a caller waits for a probe. It must be shorter than the timeout in the workflow `readWindows`. The primary of
 * a failover group may be lost, and must not delay the recovery.
 */
const WAIT_MS = { server: 4_000, group: 500 }

/**
 * Returns the problems of a source's live server. Call it on a worker that backs up the source, because the answer
 * depends on the address and the libraries of the machine. Throws if the server cannot be reached.
 */
export async function readServerProblems(
  config: Config,
  services: ServerServices,
  source: string,
): Promise<ServerProblem[]> {
  const { repository, awaitingRecovery } = getSourceConfig(config, source)
  if (awaitingRecovery) return []
  const { pointInTime } = await services.driver(source)
  const problems = await pointInTime?.findServerProblems?.({
    signal: AbortSignal.timeout(PROBE_TIMEOUT_MS),
    ownSlots: Object.keys(config.sources).flatMap((name) => findWalStream(config, name)?.slot ?? []),
    async readNewestBackup() {
      const catalog = await services.catalog(repository)
      const newest = findNewestPoint((await catalog.scan(source)).points)
      return newest && catalog.findManifest(source, newest.id)
    },
  })
  return (problems ?? []).map((problem) => ({ ...problem, detail: redact(problem.detail) }))
}

/**
 * Returns a function like {@link readServerProblems} that never throws. A slow probe continues in the background, and a
 * server that does not answer in time keeps its last answer, if any.
 */
export function createServerProbe(config: Config, services: ServerServices) {
  const answers = new Map<string, ServerProblem[]>()
  const pending = new Map<string, Promise<unknown>>()
  const ask = async (source: string) => {
    await readServerProblems(config, services, source).then(
      (problems) => answers.set(source, problems),
      () => {},
    )
    pending.delete(source)
  }
  return async (source: string): Promise<ServerProblem[] | undefined> => {
    if (!pending.has(source))
      pending.set(
        source,
        withoutWatchdog(() => ask(source)),
      )
    const waitMs = findSourceGroup(config, source) ? WAIT_MS.group : WAIT_MS.server
    await Promise.race([pending.get(source), delay(waitMs, undefined, { ref: false })])
    return answers.get(source)
  }
}
