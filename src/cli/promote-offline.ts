/** Implements `warm-standby promote --offline`, which needs the configuration, but neither Temporal nor a worker. */
import type { OptionValues } from 'commander'
import type { Preview } from '../contract/decisions.ts'
import { checkPromotionConfirmation } from '../contract/promotion-sequence.ts'
import { EXIT } from '../core/errors.ts'
import { type Progress, createSilentContext } from '../core/progress.ts'
import { promoteDirectly } from '../warm-standby/promote-offline.ts'
import { type PromotionTarget, previewPromotion } from '../warm-standby/run-promotion.ts'
import { formatProgress } from '../temporal/runs/describe.ts'
import { formatWorkflowResult } from '../results/format-result.ts'
import { prompt } from './confirm.ts'
import { type CommandContext, EarlyExit, withInterruptSignal, withServices } from './context.ts'

/** Promotes a warm standby in this process. Writes no audit record. */
export function promoteOffline(
  context: CommandContext,
  { source, recoveryPoint, confirm }: OptionValues,
): Promise<void> {
  const { output } = context
  const onProgress = (progress: Progress) => output.progress(output.live ? formatProgress(progress) : progress.phase)
  return withServices(context, async (opened, config) => {
    const services = { ...opened, config }
    const { preview, target, warnings, sourceNote } = await previewPromotion(
      services,
      source,
      recoveryPoint,
      createSilentContext(),
    )
    await requireConfirmation(context, preview, target, confirm)

    const promoted = await withInterruptSignal((signal) =>
      promoteDirectly(services, target, { signal, onProgress }, (line) => output.note(line)),
    )
    const report = {
      ...promoted,
      notes: [sourceNote, ...promoted.notes],
      warnings: [...warnings, ...promoted.warnings],
    }
    context.isDegraded = report.warnings.length > 0
    output.result(report, formatWorkflowResult('promoteWarmStandby', report))
  })
}

async function requireConfirmation(
  { output }: CommandContext,
  preview: Preview,
  { source, id }: PromotionTarget,
  confirm: string | undefined,
) {
  const mismatch = checkPromotionConfirmation({ source, id }, confirm)
  if (mismatch) throw mismatch
  if (confirm !== undefined) return

  const text = [
    `${preview.action}.`,
    ...preview.loss.map((line) => `  Lost: ${line}`),
    ...(preview.notes ?? []).map((line) => `  ${line}`),
  ]
  if (!output.live || !process.stdin.isTTY) {
    const command = `holdfast warm-standby promote ${source} ${id} --offline --confirm ${preview.fingerprint}`
    const lines = [...text, '', `Nothing was changed. To confirm: ${command}`]
    throw new EarlyExit(EXIT.unconfirmed, { outcome: 'unconfirmed', preview, confirm: command }, lines)
  }
  output.note([...text, ''].join('\n'))
  if ((await prompt('Type yes to continue, or anything else to cancel: '))?.trim().toLowerCase() !== 'yes')
    throw new EarlyExit(EXIT.unconfirmed, { outcome: 'declined' }, ['Declined. Nothing was changed.'])
}
