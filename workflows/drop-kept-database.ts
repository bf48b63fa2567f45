/** The workflow that drops the old database that a restore in place has kept. */
import { control, dataWorker } from './lib/activity-options.ts'
import { awaitConfirmation } from './lib/await-decision.ts'
import { defineWorkflow } from './lib/define-workflow.ts'
import { workflowFailure } from './lib/failure.ts'

/**
 * Drops a kept database. Without `confirm`, waits for a confirmation first. Needs no lock, because a database counts as
 * kept only after its restore has ended.
 *
 * @throws CONFIRM_MISMATCH if `confirm` is not the fingerprint of the preview: the name and the OID of the database.
 * @throws NOT_FOUND if no restore of this source kept the database.
 */
export const dropKeptDatabase = defineWorkflow('dropKeptDatabase', {
  kind: 'drop',
  async execute(input, run) {
    const { source, database, credentials, confirm } = input
    const worker = dataWorker((await control.resolveSource({ source, inPlace: true })).host, 'restore')
    const request = { source, database, credentials }
    const preview = () => worker.previewDatabaseDrop(request, database)
    const { fingerprint = '' } = await (confirm ? run.step('preview', preview) : awaitConfirmation(run, input, preview))
    if (confirm && confirm !== fingerprint)
      throw workflowFailure(
        'CONFIRM_MISMATCH',
        `Cannot drop ${database}: the confirmation names another database, ${confirm}`,
        {
          object: database,
        },
      )
    run.phase('commit')
    run.passPointOfNoReturn()
    await run.step('dropDatabase', () => worker.dropKeptDatabase({ ...request, fingerprint }, database))
    return { source, database }
  },
})
