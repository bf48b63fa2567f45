/** Registers the updates with which people postpone, cancel and answer a drill. */
import { defineUpdate, setHandler } from '@temporalio/workflow'
import type { z } from 'zod'
import { parseFields } from '../../src/contract/input-fields.ts'
import { DRILL_UPDATES, type UpdateResponse } from '../../src/contract/updates-and-signals.ts'
import { workflowFailure } from '../lib/failure.ts'
import { requireUnexpired } from '../lib/update-expiry.ts'

type UpdateInput<Name extends keyof typeof DRILL_UPDATES> = z.infer<(typeof DRILL_UPDATES)[Name]['schema']>

/**
 * Registers the handler of an update, or replaces it.
 *
 * @param findProblem - Returns the reason to refuse a well-formed update, if any.
 * @param handle - Applies the update, and returns the message for the person.
 */
export function handleDrillUpdate<Name extends keyof typeof DRILL_UPDATES>(
  name: Name,
  findProblem: (input: UpdateInput<Name>) => string | undefined,
  handle: (input: UpdateInput<Name>) => string = () => '',
): void {
  const { schema, description } = DRILL_UPDATES[name]
  const validator = (input: UpdateInput<Name>, expiry?: unknown) => {
    const { problem = findProblem(input) } = parseFields(schema, input)
    if (problem !== undefined)
      throw workflowFailure('INPUT_INVALID', `Cannot ${name}: ${problem}`, { next: 'holdfast drill list' })
    requireUnexpired(name, expiry)
  }
  const handler = (input: UpdateInput<Name>): UpdateResponse => ({ accepted: true, message: handle(input) })
  setHandler(defineUpdate<UpdateResponse, [UpdateInput<Name>]>(name), handler, { description, validator })
}
