/** Checks the WAL archiver and the replication slots of a running site. */
import { messageOf } from '../../core/errors.ts'
import type { HealthCheckResult } from '../../drivers/driver.ts'
import { checkSiteArchiver } from './archiver.ts'
import type { Site } from './site.ts'
import { checkIdleSlots } from './slots.ts'

/** Returns one check for the archiver and one for idle replication slots. A failed query is reported as a failed check. */
export async function checkServerHealth(site: Site): Promise<HealthCheckResult[]> {
  const checks = [
    { name: `archive of ${site.name}`, ask: checkSiteArchiver },
    { name: `slots of ${site.name}`, ask: checkIdleSlots },
  ]
  return Promise.all(
    checks.map(({ name, ask }) =>
      ask(site).catch((error: unknown) => ({
        name,
        ok: false,
        detail: `does not answer: ${messageOf(error)}`,
        next: 'grant pg_monitor to the user of the pair',
      })),
    ),
  )
}
