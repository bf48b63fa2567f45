/** Whether a side that people say is dead shows that it lives: asked from the host of the new side, and from where clients may be. */
import { HoldfastError } from '../src/core/errors.ts'
import { findSignsOfLife } from '../src/failover/database/signs-of-life.ts'
import type { Site } from '../src/failover/database/site.ts'
import { withProgress } from './context.ts'
import type { Services } from './services.ts'
import { resolveGroupAndSite, resolveSite } from './sites.ts'

interface LivenessProbeInput {
  group: string
  /** The site that is believed to be down. */
  site: string
  standby: string
  brief?: boolean
}

/**
 * Creates the activity that probes a fenced site for signs of life. Both the standby's host and the control worker serve it, to probe from
 * two networks.
 */
export function createLivenessActivities({ config }: Pick<Services, 'config'>) {
  return {
    async signsOfLife({ group, site, standby, brief = false }: LivenessProbeInput): Promise<{ signs: string[] }> {
      return withProgress(async ({ signal }) => {
        const old = await resolveGroupAndSite(config, { group, site }, signal)
        return { signs: await findSignsOfLife(old.site, await resolveSite(old.group, standby, signal), { brief }) }
      })
    },
  }
}

/**
 * Confirms that the old primary shows no sign of life.
 *
 * @throws FENCE_UNPROVEN if it still runs.
 */
export async function requireSiteDown(old: Site, standby: Site): Promise<void> {
  const signs = await findSignsOfLife(old, standby)
  if (signs.length === 0) return
  throw new HoldfastError('FENCE_UNPROVEN', `Cannot promote ${standby.name}: ${old.name} still runs: ${signs.join('; ')}`, {
    object: old.name,
    next: `stop ${old.name} or power off its host, then run: holdfast retry-step <run> <step> --reason <text>`,
  })
}
