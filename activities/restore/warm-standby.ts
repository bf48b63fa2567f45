/** Activities that update, promote and test the warm standby of a source. */
import { getWarmStandby } from '../../src/config/lookup.ts'
import { resolveObjectives } from '../../src/config/objectives.ts'
import type { WarmStandbyPromotion } from '../../src/contract/warm-standby.ts'
import type { CompletedStandby } from '../../src/warm-standby/promote-standby.ts'
import { getStandbySwitch, planSteps } from '../../src/failover/steps/registry.ts'
import {
  type PromotionTarget,
  cleanUpPromotion,
  drillPromotion,
  openPromotion,
  preparePromotion,
  previewPromotion,
  endPromotion,
  recordStandbyPromotion,
} from '../../src/warm-standby/run-promotion.ts'
import { updateWarmStandby } from '../../src/warm-standby/configured-standby.ts'
import { withContext } from '../runtime/heartbeat-context.ts'
import type { Services } from '../runtime/services.ts'

type SourceInput = { source: string }

/** Creates the activities for warm standbys. They run on a worker that reaches the standby's server. */
export function createWarmStandbyActivities(services: Services) {
  const { config } = services
  return {
    /** Looks up the standby of a source in the configuration. Throws NOT_FOUND if the source has none. */
    async resolveWarmStandby({ source, scenario }: SourceInput & { scenario?: string }) {
      const { standby, server, source: settings } = getWarmStandby(config, source)
      const objectives = resolveObjectives(config, settings.objectives, scenario)
      // The source's own host may be lost with the source, so it is not used as a default.
      return {
        server: standby.server,
        host: server.host,
        objectives,
        steps: planSteps(getStandbySwitch(config, source)),
      }
    },

    updateWarmStandby: withContext((input: SourceInput & { compare?: boolean }, context) =>
      updateWarmStandby(services, { ...input, workflowId: context.workflowId, runId: context.runId }, context),
    ),

    previewPromotion: withContext(({ source, recoveryPoint }: SourceInput & { recoveryPoint?: string }, context) =>
      previewPromotion(services, source, recoveryPoint, context),
    ),

    preparePromotion: withContext((target: PromotionTarget, context) => preparePromotion(services, target, context)),

    openPromotion: withContext(({ source, completed }: SourceInput & { completed: CompletedStandby }, context) =>
      openPromotion(services, source, completed, context),
    ),

    cleanUpPromotion: withContext(
      ({ source, ...completed }: SourceInput & Pick<CompletedStandby, 'database' | 'pendingKeys'>, context) =>
        cleanUpPromotion(services, source, completed, context),
    ),

    recordStandbyPromotion: withContext((opened: WarmStandbyPromotion) => recordStandbyPromotion(services, opened)),

    endPromotion: withContext(({ source }: SourceInput, context) => endPromotion(services, source, context)),

    drillPromotion: withContext(({ source }: SourceInput, context) => drillPromotion(services, source, context)),
  }
}

/** The activities for warm standbys. */
export type WarmStandbyActivities = ReturnType<typeof createWarmStandbyActivities>
