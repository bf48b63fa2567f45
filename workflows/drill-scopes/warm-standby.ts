/** The drill scope `warm-standby`: promotes a copy of a source's warm standby, checks it, and drops it. */
import type { DrillFindings } from '../../src/contract/drills.ts'
import { measureRecovery } from '../../src/core/measurement.ts'
import { attributeWarnings, formatWarning } from '../../src/core/warnings.ts'
import type { DrillConfig } from '../../activities/drills/resolve-drill.ts'
import { control, dataWorker } from '../lib/activity-options.ts'
import { measureRestoreLoss } from '../lib/measure-restore.ts'
import type { Run } from '../lib/run-state.ts'
import { withLocks } from '../lib/with-locks.ts'

/**
 * The copy gets the same promotion as the standby would, apart from subscriptions, user mappings and scheduled jobs.
 *
 * @throws NOT_FOUND if the source has no standby.
 * @throws PREEMPTED if a real promotion begins.
 */
export async function runWarmStandbyDrill(
  run: Run,
  { source, scenario }: Extract<DrillConfig, { scope: 'warm-standby' }>,
): Promise<DrillFindings> {
  run.phase('promote')
  const { host, server, objectives, steps } = await control.resolveWarmStandby({ source, scenario })
  const lock = {
    resources: [`warm-standby/${source}`],
    operation: 'drill' as const,
    wait: true,
    description: `drill of the warm standby of ${source}`,
  }
  const promote = () => run.step('promoteCopy', () => dataWorker(host, 'drill').drillPromotion({ source }, source))
  const { recoveryPoint, dataTime, seconds, checked, warnings } = await withLocks(run, lock, promote)

  const basis = 'from the start of the promotion of the copy to its first write'
  const measurement = measureRecovery(
    objectives,
    { seconds, waitingSeconds: 0, basis },
    measureRestoreLoss(run, dataTime),
  )
  const promoted = {
    name: `${source}: promotion`,
    ok: true,
    expected: 'a database that accepts writes',
    found: `a copy of ${recoveryPoint}`,
  }
  return {
    summary: `Promoted a copy of the warm standby of ${source} on ${server}, with the recovery point ${recoveryPoint}.`,
    recoveries: [{ kind: 'restore', name: `promotion of ${source}`, measurement }],
    checks: [promoted, ...checked.map((check) => ({ ...check, name: `${source}: ${check.name}` }))],
    skipped: [
      ...attributeWarnings(source, warnings).map(formatWarning),
      ...steps.map(({ name, text }) => `The step ${name} did not run: ${text}`),
      'The copy got no subscriptions and no user mappings, and the scheduled jobs of its extensions stayed off',
    ],
    host: server,
    cleanup: { ok: true, detail: 'The copy was dropped' },
  }
}
