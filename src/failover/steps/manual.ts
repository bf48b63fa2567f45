/** The step that waits for a person. The workflow does the waiting, so this type has nothing to run. */
import type { ManualStepConfig } from '../../config/schema.ts'
import { errors } from '../../core/errors.ts'
import type { StepType } from './step-type.ts'

export const manualStep: StepType<ManualStepConfig> = {
  describe: ({ instructions }) => `wait for a person: ${instructions}`,
  precheck: async ({ timeout }) => `waits up to ${timeout} for a person`,
  run: async () => ({ detail: 'done by a person' }),

  // The failure puts the instructions into the error of the run, and keeps the timeline from showing the step as
  // undone.
  async undo({ undo }) {
    throw errors.checkFailed('A person must undo this step, if it was done', { next: undo, retryable: false })
  },

  runbook: ({ undo }) => ({ run: [], undo: [], undoNote: undo }),
}
