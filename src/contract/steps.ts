/**
 * The steps that runs show, with their stable IDs and their titles. The terminal, the page and the reports all use
 * these titles.
 */
import { capitalize } from '../core/format.ts'

/** The title of each step, by ID. `%` stands for the step's subject. Without `%`, a subject is a repository. */
const STEP_TITLES = {
  // All runs
  preview: 'Preview the changes',
  confirmation: 'Confirmation',
  retrieve: 'Retrieve from the archive',
  record: 'Write the audit record',
  note: 'Note %',
  notify: 'Notify %',
  /** A step that the user has named, or that is named after a source, a repository or a recovery point. */
  named: '%',

  // Backups
  window: 'Wait for a backup window',
  awaitConfig: 'Wait for a worker with the applied configuration',
  awaitRetry: 'Wait for the end of the outage',
  backup: 'Backup',
  preflight: 'Check the source',
  snapshot: 'Take a snapshot',
  dump: 'Read, encrypt and store the data',
  upload: 'Encrypt and store the snapshot',
  publish: 'Check and publish the recovery point',
  removeSnapshot: 'Remove the snapshot',
  discard: 'Remove the backup if it is unfinished',
  discardBackup: 'Remove the backup from the engine if it is unfinished',
  verification: 'Verification',
  verifyPoint: 'Verify the recovery point',
  replayWal: 'Replay the archived WAL',
  replicate: 'Replicate to %',
  retention: 'Prune expired recovery points',
  delete: 'Delete the recovery point',
  scan: 'Search for backups',
  walSwitch: 'Archive a WAL segment',

  // Restores and migrations
  dumpFromWal: "Recover the database from its server's WAL",
  undoTransaction: 'Find the mistake in the WAL',
  searchBackups: 'Search the backups for the loss',
  checkRequest: 'Check the request',
  checkObjects: 'Check the stored objects',
  stop: 'Stop %',
  start: 'Start %',
  safetyBackup: 'Safety backup',
  closingBackup: 'Back up the repaired data',
  stage: 'Restore the data',
  commit: 'Replace the live data',
  commitCopy: 'Give the copy its name',
  pausePatroni: 'Pause Patroni',
  returnToPatroni: 'Hand the server to Patroni',
  resumePatroni: 'Resume Patroni',
  rebuild: 'Rebuild %',
  rollBackRestore: 'Remove the staged data',
  discardInstance: 'Remove the restored instance',
  copyBack: 'Copy the tables back',
  writeRepairScript: 'Write the repair as SQL',
  dropDatabase: 'Drop the database',
  runMigration: 'Run the migration',
  checkMigration: 'Check the migration',
  restore: 'Restore %',

  // Warm standbys
  updateWarmStandby: 'Update the warm standby',
  completeStandby: 'Complete the standby',
  openStandby: 'Open the database, and test a write',
  validateKeys: 'Validate the foreign keys',
  promoteCopy: 'Promote and check a copy of the standby',

  // Failovers
  prepareStop: 'Prepare the primary for a quick stop',
  fenceOldPrimary: 'Fence the old primary',
  fence: 'Fence %',
  checkFence: 'Check the fence again',
  unfence: 'Start the old primary again',
  awaitReplay: 'Replay the remaining WAL',
  drainArchive: 'Archive the last WAL of the old primary',
  catchUpFromArchive: 'Fetch the WAL that only the archive has',
  archiveInherited: 'Archive the WAL that the standby received',
  promoteReplica: 'Promote the standby',
  updateDns: 'Update DNS',
  resume: 'Resume %',
  checks: 'Test a write',
  rejoin: 'Rejoin %',
  awaitStreaming: 'Wait until % streams',
  awaitReplicas: 'Check the replicas of %',
  liftSynchronous: 'Stop waiting for the synchronous standby',
  awaitDnsExpiry: 'Wait until DNS caches expire',
  open: 'Open % to clients',
  rebuildStandby: 'Rebuild the standby',
  exportLostWrites: 'Export the lost writes',
  removeOldData: 'Remove the old data',

  // Drills
  notice: 'Announce the drill',
  wait: 'Wait for the start',
  question: 'Question %',
  choosePoint: 'Choose the state to restore',
  read: 'Read %',
  check: 'Check %',
  remove: 'Remove %',
  readiness: 'Check the readiness',
  clone: 'Clone the group',
  crash: 'Crash %',
  failover: 'Failover',
  checkFailover: 'Check the failover',
  stay: 'Stay on the new primary',
  failback: 'Failback',
  checkFailback: 'Check the failback',
  removeClone: 'Remove the clone',
} as const

/** The stable ID of a kind of step. */
export type StepId = keyof typeof STEP_TITLES

/** A step as a workflow refers to it: an ID, or an ID and a subject such as a site or an application. */
export type Step = StepId | readonly [id: StepId, subject: string | undefined]

/** Identifies a step in the progress and in the trace of a run. */
export interface StepIdentity {
  id: StepId
  subject?: string
  /** Unique within the run. Operators type it, for example in `holdfast run retry-step`. */
  name: string
}

/** Returns the ID, the subject and the name of a step. */
export function identifyStep(step: Step): StepIdentity {
  const [id, subject] = typeof step === 'string' ? [step] : step
  if (subject === undefined) return { id, name: id }
  return { id, subject, name: id === 'named' ? subject : `${id} ${subject}` }
}

/**
 * Returns the title of a step, such as `Promote the standby`. A step of another version of Holdfast is shown by its
 * name.
 */
export function getStepTitle({ id, subject, name }: StepIdentity): string {
  const title: string = Object.hasOwn(STEP_TITLES, id) ? STEP_TITLES[id] : capitalize(name)
  if (subject === undefined) return title
  return title.includes('%') ? title.replace('%', () => subject) : `${title} in ${subject}`
}
