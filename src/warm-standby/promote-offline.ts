/** Runs the promotion of a warm standby in this process, without Temporal. */
import type { Config } from '../config/schema.ts'
import { runPromotionSequence } from '../contract/promotion-sequence.ts'
import { messageOf } from '../core/errors.ts'
import { parseDurationMs } from '../core/format.ts'
import type { DriverContext } from '../core/progress.ts'
import { type Warning, toWarnings } from '../core/warnings.ts'
import { getStandbySwitch, getStepHost, getStepType, listSteps } from '../failover/steps/registry.ts'
import type { StandbyServices } from './configured-standby.ts'
import {
  type PromotionTarget,
  cleanUpPromotion,
  endPromotion,
  openPromotion,
  preparePromotion,
  recordStandbyPromotion,
} from './run-promotion.ts'

/**
 * Promotes a standby to the recovery point that `previewPromotion` has chosen. Writes no audit record.
 *
 * @param report - Receives a line when the database opens, and after each of the user's steps.
 */
export function promoteDirectly(
  services: StandbyServices,
  target: PromotionTarget,
  driver: DriverContext,
  report: (line: string) => void,
) {
  const { source } = target
  return runPromotionSequence({
    complete: () => preparePromotion(services, target, driver),
    open: (completed) => openPromotion(services, source, completed, driver),
    announce(opened) {
      report(`${opened.address} accepts connections`)
      return recordStandbyPromotion(services, opened)
    },
    cleanUp: (completed) => cleanUpPromotion(services, source, completed, driver),
    runUserSteps: () => runSteps(services.config, source, driver.signal, report),
    async finish() {
      // An interrupted step is reported as a warning, and must remain possible to repeat.
      if (!driver.signal.aborted) await endPromotion(services, source, driver)
    },
    describeError: messageOf,
  })
}

/**
 * Runs the user's steps in order. A step that fails, or needs a person or another host, stops them. Returns a warning
 * for each that is left.
 */
async function runSteps(
  config: Config,
  source: string,
  signal: AbortSignal,
  report: (line: string) => void,
): Promise<Warning[]> {
  const context = getStandbySwitch(config, source)
  const steps = listSteps(context.group).map(({ step }) => step)
  for (const [index, step] of steps.entries()) {
    const host = getStepHost(step, context)
    try {
      if (step.type === 'manual' || host) throw new Error(`it needs ${host ? `the worker of ${host}` : 'a person'}`)
      const limit = AbortSignal.any([signal, AbortSignal.timeout(parseDurationMs(step.timeout))])
      const { detail } = await getStepType(step).run(step, {
        ...context,
        signal: limit,
        requireCurrent: async () => {},
      })
      report(`${step.name}: ${detail}`)
    } catch (error) {
      const left = steps
        .slice(index)
        .map((other) => `do the step ${other.name} by hand: ${getStepType(other).describe(other, context)}`)
      return toWarnings('step-failed', `the step ${step.name} was not done: ${messageOf(error)}`, ...left)
    }
  }
  return []
}
