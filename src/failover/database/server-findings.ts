/** Checks the WAL archiver and the replication slots of a running site. */
import { messageOf } from '../../core/errors.ts'
import type { Finding } from '../../drivers/driver.ts'
import { archiverOf } from './archiver.ts'
import type { Site } from './site.ts'
import { idleSlots } from './slots.ts'

/** Returns one check for the archiver and one for idle replication slots. A failed query is reported as a failed check. */
export async function serverFindings(site: Site): Promise<Finding[]> {
  const asked = [
    { name: `archive of ${site.name}`, ask: archiverOf },
    { name: `slots of ${site.name}`, ask: idleSlots },
  ]
  return Promise.all(
    asked.map(({ name, ask }) =>
      ask(site).catch((error: unknown) => ({
        name,
        ok: false,
        detail: `does not answer: ${messageOf(error)}`,
        next: 'grant pg_monitor to the user of the pair',
      })),
    ),
  )
}
