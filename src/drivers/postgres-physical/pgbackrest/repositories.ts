/** Lists the pgBackRest repositories of a source. */

/** A pgBackRest repository of a source. The Holdfast repository `repository` stores the manifests of its backups. */
export interface PgbackrestRepository {
  repository: string
  /** The path of the pgBackRest configuration file on the database host. */
  pgbackrestConfig: string
}

/** Returns the pgBackRest repositories of a source: its own first, then one for each replica. */
export function listPgbackrestRepositories(
  source: PgbackrestRepository & { replicas?: readonly (string | { to: string; pgbackrestConfig?: string })[] },
): [PgbackrestRepository, ...PgbackrestRepository[]] {
  const replicas = (source.replicas ?? []).flatMap((replica) =>
    typeof replica === 'object' && replica.pgbackrestConfig ? { repository: replica.to, pgbackrestConfig: replica.pgbackrestConfig } : [],
  )
  return [{ repository: source.repository, pgbackrestConfig: source.pgbackrestConfig }, ...replicas]
}
