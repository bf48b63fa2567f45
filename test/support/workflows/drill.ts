/** Fake activities for a failover drill: stands in for two PostgreSQL sites, and remembers which one is the primary. */
import { FACTS, failoverGroupFakes, PLAN } from './pair.ts'
import { sourceFakes } from './source.ts'
import type { Fakes } from './stage.ts'

/**
 * Returns the activities of a group whose primary is east at first. Each plan needs `approvals` approvals within
 * `withinMs`.
 */
export function switchingGroupFakes({ approvals = 0, withinMs = 600_000 } = {}): Fakes {
  const fakes = failoverGroupFakes()
  let primary = 'east'
  return {
    ...sourceFakes(),
    ...fakes,
    inspect: async ({ site }) => (site === primary ? { ...FACTS, role: 'primary', streaming: false } : FACTS),
    planSwitch: async () => ({
      ...PLAN,
      ...(primary === 'west' && { from: 'west', to: 'east', fromHost: 'db2', toHost: 'db1' }),
      approvals: { count: approvals, withinMs },
    }),
    promoteReplica: async (input) => {
      primary = input.site
      return fakes['promoteReplica']?.(input)
    },
    exportLostWrites: async () => ({ known: true, transactions: 0, tables: [], exported: [], bytes: 0 }),
    rewindOldPrimary: async () => undefined,
    removeOldData: async () => undefined,
  }
}
