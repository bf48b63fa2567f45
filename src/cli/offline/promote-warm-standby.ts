/** Implements `warm-standby promote --offline`, which needs the configuration, but neither Temporal nor a worker. */
import type { OptionValues } from 'commander'
import type { Config } from '../../config/schema.ts'
import type { Preview } from '../../contract/decisions.ts'
import { describeUnfinishedKeys } from '../../contract/warm-standby.ts'
import { EXIT, errors, messageOf } from '../../core/errors.ts'
import { parseDurationMs } from '../../core/format.ts'
import { type Progress, createSilentContext } from '../../core/progress.ts'
import { type Warning, toWarnings } from '../../core/warnings.ts'
import { getStandbySwitch, getStepHost, getStepType, listSteps } from '../../failover/steps/registry.ts'
import {
  type PromotionTarget,
  cleanUpPromotion,
  openPromotion,
  preparePromotion,
  previewPromotion,
} from '../../restore/promote-warm-standby.ts'
import { formatProgress } from '../../temporal/runs/describe.ts'
import { formatWorkflowResult } from '../../temporal/runs/format.ts'
import { prompt } from '../confirm.ts'
import { type CommandContext, EarlyExit, withInterruptSignal, withServices } from '../context.ts'

/** Promotes a warm standby in this process. Writes no audit record. */
export function promoteOffline(context: CommandContext, { source, recoveryPoint, confirm }: OptionValues): Promise<void> {
  const { output } = context
  const onProgress = (progress: Progress) => output.progress(output.live ? formatProgress(progress) : progress.phase)
  return withServices(context, async (opened, config) => {
    const services = { ...opened, config }
    const { preview, target, warnings, sourceNote } = await previewPromotion(services, source, recoveryPoint, createSilentContext())
    await requireConfirmation(context, preview, target, confirm)

    await withInterruptSignal(async (signal) => {
      const driver = { signal, onProgress }
      const completed = await preparePromotion(services, target, driver)
      const result = await openPromotion(services, source, completed, driver)
      output.note(`${result.address} accepts connections`)

      // Nothing that fails from here on can undo the promotion.
      warnings.push(...result.warnings, ...(await runSteps(config, source, signal, (line) => output.note(line))))
      const toUnfinished = (error: unknown) =>
        toWarnings('restored-differently', describeUnfinishedKeys(completed.pendingKeys, messageOf(error)))
      warnings.push(...(await cleanUpPromotion(services, source, completed, driver).catch(toUnfinished)))

      const report = { ...result, notes: [sourceNote, ...result.notes], warnings }
      context.isDegraded = warnings.length > 0
      output.result(report, formatWorkflowResult('promoteWarmStandby', report))
    })
  })
}

async function requireConfirmation(
  { output }: CommandContext,
  preview: Preview,
  { source, id }: PromotionTarget,
  confirm: string | undefined,
) {
  if (confirm === source) return
  if (confirm !== undefined)
    throw errors.confirmMismatch(`Cannot promote the warm standby of ${source}: the confirmation names ${confirm}`, {
      object: source,
      next: 'repeat the name of the source, or leave the confirmation out to see a preview',
    })

  const text = [`${preview.action}.`, ...preview.loss.map((line) => `  Lost: ${line}`), ...(preview.notes ?? []).map((line) => `  ${line}`)]
  if (!output.live || !process.stdin.isTTY) {
    const command = `holdfast warm-standby promote ${source} ${id} --offline --confirm ${source}`
    const lines = [...text, '', `Nothing was changed. To confirm: ${command}`]
    throw new EarlyExit(EXIT.unconfirmed, { outcome: 'unconfirmed', preview, confirm: command }, lines)
  }
  output.note([...text, ''].join('\n'))
  if ((await prompt('Type yes to continue, or anything else to cancel: '))?.trim().toLowerCase() !== 'yes')
    throw new EarlyExit(EXIT.unconfirmed, { outcome: 'declined' }, ['Declined. Nothing was changed.'])
}

/** Runs the user's steps in order. A step that fails, or needs a person or another host, stops them. Returns a warning for each that is left. */
async function runSteps(config: Config, source: string, signal: AbortSignal, report: (line: string) => void): Promise<Warning[]> {
  const context = getStandbySwitch(config, source)
  const steps = listSteps(context.group).map(({ step }) => step)
  for (const [index, step] of steps.entries()) {
    const host = getStepHost(step, context)
    try {
      if (step.type === 'manual' || host) throw new Error(`it needs ${host ? `the worker of ${host}` : 'a person'}`)
      const limit = AbortSignal.any([signal, AbortSignal.timeout(parseDurationMs(step.timeout))])
      const { detail } = await getStepType(step).run(step, { ...context, signal: limit, requireCurrent: async () => {} })
      report(`${step.name}: ${detail}`)
    } catch (error) {
      const left = steps.slice(index).map((other) => `do the step ${other.name} by hand: ${getStepType(other).describe(other, context)}`)
      return toWarnings('step-failed', `the step ${step.name} was not done: ${messageOf(error)}`, ...left)
    }
  }
  return []
}
