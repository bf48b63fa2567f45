/** Names the steps of a run for people, on the page and in reports. */
import { capitalize } from '../../core/format.ts'

/** The titles of steps whose names are identifiers. Operators type these names, for example in `holdfast run retry-step`. */
const STEP_TITLES = new Map(
  Object.entries({
    preview: 'Preview the changes',
    preflight: 'Check the source',
    snapshot: 'Take a snapshot',
    dump: 'Read, encrypt and store the data',
    upload: 'Encrypt and store the snapshot',
    publish: 'Check and publish the recovery point',
    retention: 'Prune expired recovery points',
    discard: 'Remove the unfinished backup',
    rollBackRestore: 'Remove the staged data',
    verifyPoint: 'Verify the recovery point',
    discardInstance: 'Remove the restored instance',
    prepareStop: 'Prepare the primary for a quick stop',
    fenceOldPrimary: 'Fence the old primary',
    unfence: 'Start the old primary again',
    awaitReplay: 'Replay the remaining WAL',
    drainArchive: 'Archive the last WAL of the old primary',
    archiveInherited: 'Archive the WAL that the standby received',
    promoteReplica: 'Promote the standby',
    updateDns: 'Update DNS',
    checks: 'Test a write',
    walSwitch: 'Archive a WAL segment',
    record: 'Write the audit record',
  }),
)

/** Returns the title of a step, such as `Promote the standby` for `promoteReplica`. */
export function getStepTitle(name: string): string {
  // Only the first word is an identifier. The rest may name a site or an application.
  const words = name.replace(/^[a-z]+(?:[A-Z][a-z]+)+/, (word) => word.replace(/[A-Z]/g, (letter) => ` ${letter.toLowerCase()}`))
  const [step = name] = name.split(' in ')
  return STEP_TITLES.get(step)?.concat(name.slice(step.length)) ?? capitalize(words)
}
