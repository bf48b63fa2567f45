/** Keeps a running process up to date with the databases of the server sources. */
import type { Client } from '@temporalio/client'
import type { Config } from '../src/config/schema.ts'
import { listWrittenSources } from '../src/config/discovery/server-sources.ts'
import { redact } from '../src/util/logging/redaction.ts'
import { discoverDatabases } from '../src/config/discovery/discover-databases.ts'
import { createFirstBackupQueue, type FirstBackupOptions } from '../src/temporal/first-backups.ts'
import { listRecoveryPoints } from '../src/history/list-points.ts'
import { reportProblem } from '../src/temporal/notices.ts'
import { openServices } from './services.ts'

/**
 * Lists the databases of the server sources, and returns the current configuration. The status shows a failure to list
 * them.
 */
export async function runDiscovery(client: Client, previous: Config, isReadDue = true): Promise<Config> {
  const services = openServices({ ...previous, sources: listWrittenSources(previous) })
  const { config, problems, outages } = await discoverDatabases(previous, services, isReadDue).finally(services.close)

  // The cause is set before the failure and cleared after it, so that no check sees an outage without its cause.
  const isOutage = problems.length > 0 && problems.length === Object.keys(outages).length
  if (isOutage) await reportProblem(client, 'discoveryOutages', JSON.stringify(outages))
  await reportProblem(client, 'discoveryFailed', redact(problems.join('; ')))
  if (!isOutage) await reportProblem(client, 'discoveryOutages', '')
  return config
}

/** Returns a function that queues the first backups of sources. See `createFirstBackupQueue`. */
export function openFirstBackupQueue(
  options: Omit<FirstBackupOptions, 'hasRecoveryPoint'>,
): (sources?: string[]) => void {
  const hasRecoveryPoint = async (source: string) => {
    const config = options.getConfig()
    const services = openServices(config)
    return (await listRecoveryPoints(services, config, source).finally(services.close)).points.length > 0
  }
  return createFirstBackupQueue({ ...options, hasRecoveryPoint })
}
