/** Databases that no source backs up: somebody creates one next to those that have backups, and takes it for safe. */
import { type Config, isCluster, isPostgres } from '../../config/schema.ts'
import { resolveSecret } from '../../config/secrets.ts'
import { type ConnectionParams, parseConnection, withClient } from '../../drivers/postgres-common/connect.ts'
import { isPostgresDatabaseEmpty } from '../init/look-at-server.ts'
import type { DoctorRecorder } from './finding.ts'

interface SourceCoverage {
  source: string
  words: ConnectionParams
  /** The system identifier, which is the same for every address of a server and for its standbys. */
  server: string
  databases: string[]
  covered: string[]
}

const DATABASES_QUERY = `select system_identifier::text as server, current_database()::text as own,
  array(select datname::text from pg_database where datallowconn and not datistemplate and datconnlimit <> -2 order by 1) as databases
  from pg_control_system()`

/**
 * Reports databases that no source backs up. A user who creates a database on a server with backups may wrongly assume that it is covered.
 */
export async function checkDatabaseCoverage({ sources, failoverGroups }: Config, findings: DoctorRecorder): Promise<void> {
  const coverages: SourceCoverage[] = []
  for (const [name, source] of Object.entries(sources)) {
    // The connection check has already reported an unreachable server.
    const isUnreachable = findings.all.some(({ object, name: check, ok }) => object === name && check === 'connection' && !ok)
    if (!isPostgres(source) || isUnreachable) continue
    // A failover group has no fixed server, and its physical source covers all databases.
    if (Object.entries(failoverGroups).some(([group, { source: of }]) => group === source.group || of === name)) continue
    await findings.guard(name, 'other databases', async () => {
      const connection = await resolveSecret(source.connection)
      const { rows } = await withClient(connection, {}, (client) =>
        client.query<Pick<SourceCoverage, 'server' | 'databases'> & { own: string }>(DATABASES_QUERY),
      )
      for (const { server, own, databases } of rows) {
        const covered = isCluster(source) ? databases : [own, ...(source.ignoreDatabases ?? [])]
        coverages.push({ source: name, words: parseConnection(connection), server, databases, covered })
      }
    })
  }
  for (const sameServer of Map.groupBy(coverages, ({ server }) => server).values()) {
    const [{ source, words, databases }] = sameServer as [SourceCoverage]
    let uncovered = databases.filter((name) => !sameServer.some(({ covered }) => covered.includes(name)))
    if (uncovered.includes('postgres') && (await isPostgresDatabaseEmpty(words)))
      uncovered = uncovered.filter((name) => name !== 'postgres')
    findings.say(
      uncovered.length === 0,
      source,
      'other databases',
      uncovered.length === 0 ? 'each database of its server has a source, or is ignored' : `no source backs up ${uncovered.join(', ')}`,
      `add a source for each, or add to ${source}: ignoreDatabases: ${JSON.stringify(uncovered)}`,
    )
  }
}
