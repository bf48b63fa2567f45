/** Lists the pgBackRest repositories of a source. */
import type { EngineRepository } from '../../../driver-kit/description.ts'

/** Returns the pgBackRest repositories of a source: its own first, then one for each replica. */
export function listPgbackrestRepositories(
  source: EngineRepository & { replicas?: readonly (string | { to: string; pgbackrestConfig?: string })[] },
): [EngineRepository, ...EngineRepository[]] {
  const { repository, stanza, pgbackrestConfig } = source
  const replicas = (source.replicas ?? []).flatMap((replica) =>
    typeof replica === 'object' && replica.pgbackrestConfig
      ? { repository: replica.to, stanza, pgbackrestConfig: replica.pgbackrestConfig }
      : [],
  )
  return [{ repository, stanza, pgbackrestConfig }, ...replicas]
}
