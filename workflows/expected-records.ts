/** The internal workflow that remembers the records of one source, or of the audit log, in one repository. */
import { condition, continueAsNew, defineSignal, setHandler } from '@temporalio/workflow'
import { applyChange, type ExpectedRecords, MAX_EXPECTED_RECORDS } from '../src/contract/expected-records.ts'

const CHANGES_PER_RUN = 50

/**
 * Collects changes, and compacts them regularly. Clients compute the state from the history, so reading it needs no
 * worker.
 */
export async function expectedRecords(records: ExpectedRecords): Promise<void> {
  let changes = 0
  setHandler(defineSignal<[ExpectedRecords]>('change'), (change) => {
    applyChange(records, change)
    changes++
  })
  await condition(() => changes >= CHANGES_PER_RUN)
  await continueAsNew(Object.fromEntries(Object.entries(records).sort().slice(-MAX_EXPECTED_RECORDS)))
}
