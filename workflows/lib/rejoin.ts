/** The demoted side streams from the new primary: after a clean switch no rewind is needed. */
import type { FailoverPlan } from '../../src/contract/failover.ts'
import { activitiesOnHost } from './hosts.ts'
import type { StepRunner } from './steps.ts'
import type { ProgressReporter } from './view.ts'

export interface RejoinOptions {
  plan: FailoverPlan
  run: StepRunner
  view: ProgressReporter
}

/** Makes the demoted site a standby after a clean switchover, which needs no rewind. Returns true once it streams. */
export async function rejoinAsStandby({ plan, run, view }: RejoinOptions): Promise<boolean> {
  const { group, from: site, fromHost: host, to: primary, toHost: primaryHost, epoch } = plan
  view.phase('rejoin')
  const standbyActivities = activitiesOnHost(host, { close: '10m' })
  const primaryActivities = activitiesOnHost(primaryHost, { close: '10m' })
  const lostWhenSkipped = 'the failover group has no standby'
  await run({
    name: `rejoin ${site}`,
    lostWhenSkipped,
    act: () => standbyActivities.rejoinStandby.executeWithOptions({ summary: site }, [{ group, site, primary, epoch }]),
  })
  const streaming = await run<{ streaming: boolean; slot: string }>({
    name: `awaitStreaming ${site}`,
    lostWhenSkipped,
    act: () => primaryActivities.awaitStreaming.executeWithOptions({ summary: site }, [{ group, site, primary, epoch }]),
    say: (r) => `slot ${r.slot}`,
  })
  return streaming?.streaming ?? false
}
