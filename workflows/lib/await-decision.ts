/**
 * Lets a run wait for a person, with a preview that can be computed again while it waits. A confirmation holds no lock
 * while it waits.
 */
import { HandlerUnfinishedPolicy } from '@temporalio/common'
import { condition, currentUpdateInfo, setHandler, workflowInfo } from '@temporalio/workflow'
import {
  type Confirmation,
  confirmationInput,
  confirmUpdate,
  findGreaterLoss,
  type PendingDecision,
  type Preview,
  refreshPreviewUpdate,
} from '../../src/contract/decisions.ts'
import { parseFields } from '../../src/contract/input-fields.ts'
import { formatDuration } from '../../src/core/format.ts'
import { formatClientName } from '../../src/core/person-names.ts'
import { tolerate, workflowFailure } from './failure.ts'
import { labelWait } from './run-details.ts'
import type { Run } from './run-state.ts'
import { requireUnexpired } from './update-expiry.ts'

const now = (): string => new Date().toISOString()

/**
 * Creates a pending decision, and registers the update that refreshes its preview. The update is accepted while the
 * caller shows the decision in `run.view.decision`.
 *
 * @returns The decision, all its previews in order, and a function that computes the next preview.
 */
export function openDecision(
  run: Run,
  request: Pick<PendingDecision, 'kind' | 'requestedBy' | 'reason' | 'expiresAt'>,
  first: Preview,
  compute: () => Promise<Preview>,
) {
  const previews = [first]
  const decision: PendingDecision = {
    ...request,
    preview: { ...first, number: 1, computedAt: now() },
    refreshedAt: now(),
  }
  const recompute = async (): Promise<Preview> => {
    decision.refreshedAt = now()
    const preview = await compute().finally(() => {
      decision.refreshedAt = now()
    })
    decision.preview = { ...preview, number: previews.push(preview), computedAt: now() }
    decision.notice = undefined
    run.refresh()
    return preview
  }
  // A failure must not end the run, because any viewer can cause a refresh.
  const showFailure = tolerate(({ reason }) => {
    decision.notice = `The preview could not be computed again: ${reason}`
  })
  let refreshing: Promise<unknown> | undefined
  const refresh = async () => {
    refreshing ??= recompute()
      .catch(showFailure)
      .finally(() => {
        refreshing = undefined
      })
    await refreshing
  }
  const validator = () => {
    // A page that is left open must not fill the history, because Temporal terminates a run whose history is too long.
    if (
      run.view.decision !== decision ||
      Date.parse(decision.expiresAt) <= Date.now() ||
      workflowInfo().continueAsNewSuggested
    )
      throw workflowFailure('APPROVAL_REFUSED', 'the preview of this run can no longer be refreshed')
  }
  const description = 'compute again what the waiting request would change'
  setHandler(refreshPreviewUpdate, refresh, {
    description,
    validator,
    unfinishedPolicy: HandlerUnfinishedPolicy.ABANDON,
  })
  return { decision, previews, recompute }
}

/** The input fields of a workflow that may wait for a confirmation. */
interface ConfirmableRequest {
  requestedBy: string
  reason?: string
  confirmWithinSeconds: number
}

/**
 * Shows a preview and waits until a person confirms it. After the confirmation, the preview is computed again. If the
 * target has changed or materially more would be lost, the run asks again.
 *
 * @returns The preview that the person confirmed.
 * @throws CONFIRM_EXPIRED if no confirmation arrives in time.
 */
export async function awaitConfirmation(
  run: Run,
  request: ConfirmableRequest,
  compute: () => Promise<Preview>,
): Promise<Preview> {
  const { requestedBy, reason, confirmWithinSeconds } = request
  run.phase('confirmation')
  const first = await run.step('preview', compute)
  const deadline = Date.now() + confirmWithinSeconds * 1000
  const expiresAt = new Date(deadline).toISOString()
  const { decision, previews, recompute } = openDecision(
    run,
    { kind: 'confirmation', requestedBy, reason, expiresAt },
    first,
    compute,
  )

  const received: (Confirmation & { updateId?: string })[] = []
  const validator = (input: Confirmation, expiry?: unknown) => {
    const { problem } = parseFields(confirmationInput, input)
    if (problem) throw workflowFailure('INPUT_INVALID', `confirm: ${problem}`)
    if (input.preview > previews.length)
      throw workflowFailure('INPUT_INVALID', `This run has no preview ${input.preview}`)
    // After an outage of the workers, an update is delivered before a timer that fired earlier.
    if (Date.now() >= deadline) throw workflowFailure('CONFIRM_EXPIRED', `This request expired at ${expiresAt}`)
    requireUnexpired(confirmUpdate.name, expiry)
  }
  const receive = (confirmation: Confirmation) => {
    const updateId = confirmation.actor === undefined ? currentUpdateInfo()?.id : undefined
    // A repeated confirmation, such as a double click, has no effect.
    if (run.view.decision) received.push({ ...confirmation, updateId })
    run.view.decision = undefined
  }
  setHandler(confirmUpdate, receive, { description: 'confirm the preview with this number', validator })

  run.setStep('confirmation', 'running')
  while (true) {
    run.view.decision = decision
    run.showOutcome('awaiting-operator')
    await condition(() => received.length > 0, Math.max(1, deadline - Date.now()), labelWait('a confirmation')).finally(
      () => {
        run.view.decision = undefined
      },
    )
    const confirmation = received.pop()
    if (!confirmation)
      throw workflowFailure(
        'CONFIRM_EXPIRED',
        `Nobody confirmed this request within ${formatDuration(confirmWithinSeconds)}. Nothing was changed`,
      )
    run.showOutcome('running')
    const { actor = formatClientName(), authentication, updateId, preview: number, reason: comment } = confirmation
    const shown = previews[number - 1] as Preview
    const entry = { at: now(), actor, authentication, action: 'confirm', reason: comment ?? `preview ${number}` }
    const refused = findGreaterLoss(shown, await recompute())
    run.view.log.push({ ...entry, updateId, refused })
    if (refused === undefined) {
      run.setStep('confirmation', 'done', `confirmed by ${actor}`)
      return shown
    }
    decision.notice = `The confirmation by ${actor} was not applied, because ${refused}. Review the new preview.`
  }
}
