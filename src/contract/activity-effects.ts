/**
 * The effect of each activity, and the guard that follows from it. A worker whose configuration fails the guard throws
 * CONFIG_DIFFERS before the activity has any effect, and the workflow offers the activity to the other workers.
 */

/** The groups of a source's settings that are compared with the applied configuration. Messages use these names. */
export const SOURCE_PARTS = [
  'server',
  'contents',
  'repositories',
  'retention',
  'encryption keys',
  'warm standby',
] as const
/** A group of settings of a source. */
export type SourcePart = (typeof SOURCE_PARTS)[number]

/** The conditions under which a worker runs an activity. */
export interface ActivityGuard {
  /** If true, the worker must have the same servers as the earlier previews of the run. */
  needsRunTargets?: true
  /** The activity is a preview, and fixes this target of its run: the systems that its input names, or their standby. */
  fixesTarget?: 'input' | 'warm-standby'
  /** The activity shows the user's steps to a person, and fixes their settings for its run. */
  fixesSteps?: true
  /** If true, the user's step that the input names must have the settings that the run has fixed. */
  needsRunStep?: true
  /**
   * The parts that must be as applied, except in a dry run. They are compared for the source of the input, or for all
   * sources if the input names none.
   */
  needsApplied?: readonly SourcePart[]
  /** If true, the run may waive `needsApplied`. The activity must then mark its backup with `unappliedConfig`. */
  canMarkBackup?: true
  /** A verb phrase for the refusal, which the name of the source follows. */
  action?: string
}

const BACKUP_PARTS = SOURCE_PARTS.filter((part) => part !== 'warm standby')

const GUARDS = {
  /** Changes nothing. */
  reads: undefined,
  /** Changes only what Holdfast has created for its work, such as an instance, a lock or an unpublished backup. */
  'changes-own-work': undefined,
  /** Stores or sends the record of something that was observed or requested. */
  'adds-records': undefined,
  /** Reads a source for a backup. A safety backup inherits the targets of its restore, or it would protect nothing. */
  'backs-up': { needsRunTargets: true, needsApplied: BACKUP_PARTS, canMarkBackup: true, action: 'back up' },
  /** Imports, deletes or moves backups or WAL, plans that, or changes who can decrypt them. */
  'changes-backups': { needsApplied: BACKUP_PARTS, action: 'change the backups of' },
  /** Copies stored objects from one repository to another, or removes incomplete copies. */
  'copies-backups': { needsApplied: ['repositories'], action: 'copy the backups of' },
  /** Writes to the server of a source without a preview. */
  'maintains-source': { needsApplied: ['server'], action: 'write to the server of' },
  /** Writes to the server of a warm standby without a preview. */
  'updates-warm-standby': { needsApplied: ['warm standby'], action: 'change the warm standby of' },
  /** Inspects a live system, or stages data next to it, before the run changes that system. */
  previews: { needsRunTargets: true, fixesTarget: 'input' },
  /** Like `previews`, for a plan that lists the user's steps. */
  'plans-switch': { needsRunTargets: true, fixesTarget: 'input', fixesSteps: true },
  /** Inspects a warm standby before the run promotes it. */
  'previews-promotion': { needsRunTargets: true, fixesTarget: 'warm-standby', fixesSteps: true },
  /** Reads a live system after a preview, and the run acts on the answer. */
  'checks-target': { needsRunTargets: true },
  /** Changes or fences a live system after a preview. */
  'changes-target': { needsRunTargets: true },
  /** Runs or undoes one of the user's steps after a preview, or reads the state that its undo restores. */
  'runs-user-step': { needsRunTargets: true, needsRunStep: true },
  /** Encrypts data of a live system after a preview, and stores it outside a recovery point. */
  'exports-from-target': { needsRunTargets: true, needsApplied: ['encryption keys'], action: 'export the data of' },
} as const satisfies Record<string, ActivityGuard | undefined>

/** What an activity does, apart from returning its result. */
export type ActivityEffect = keyof typeof GUARDS

/**
 * The effect of every activity. workers/worker.ts does not compile if it registers an activity that is missing here.
 * `receiveWal` outlasts reloads of the configuration, so it compares its server by itself.
 */
export const ACTIVITY_EFFECTS = {
  // Backups and imports
  resolveSource: 'reads',
  checkBackupWindow: 'reads',
  isDue: 'reads',
  findBackups: 'reads',
  planSet: 'reads',
  readTargetFingerprint: 'reads',
  computeConfirmationDigest: 'reads',
  findSet: 'reads',
  reserveId: 'changes-own-work',
  removeSnapshot: 'changes-own-work',
  discardBackup: 'changes-own-work',
  discard: 'changes-own-work',
  markBarrier: 'changes-own-work',
  receiveWal: 'changes-own-work',
  dropWalSlot: 'changes-own-work',
  publish: 'adds-records',
  recordSet: 'adds-records',
  preflight: 'backs-up',
  snapshot: 'backs-up',
  dump: 'backs-up',
  upload: 'backs-up',
  importBackup: 'changes-backups',
  switchWal: 'maintains-source',

  // Verifications, keys and the check of a repository
  resolvePoint: 'reads',
  findNextReplica: 'reads',
  checkKeys: 'reads',
  listRepositories: 'reads',
  planCheck: 'reads',
  retrievePoint: 'changes-own-work',
  verifyPoint: 'adds-records',
  verifyInstance: 'adds-records',
  replayWal: 'adds-records',
  checkScope: 'adds-records',
  recordCheck: 'adds-records',
  rotateKeys: 'changes-backups',
  repairScope: 'copies-backups',

  // Retention and replicas
  listSources: 'reads',
  previewDeletion: 'reads',
  listReplicaTargets: 'reads',
  planReplication: 'reads',
  acceptGap: 'adds-records',
  holdPoint: 'adds-records',
  planRetention: 'changes-backups',
  checkDeletable: 'changes-backups',
  deletePoints: 'changes-backups',
  removeLeftovers: 'changes-backups',
  movePoints: 'changes-backups',
  expireSnapshots: 'changes-backups',
  expireArchive: 'changes-backups',
  planWalPruning: 'changes-backups',
  deleteWal: 'changes-backups',
  replicateAnnotations: 'copies-backups',
  replicatePoint: 'copies-backups',
  replicateWalArchives: 'copies-backups',
  removeIncompleteReplicas: 'copies-backups',

  // Restores and migrations
  requireLiveServer: 'reads',
  checkWalLink: 'reads',
  chooseDefaultRoute: 'reads',
  planDumpFromWal: 'reads',
  planRecovery: 'reads',
  inspectRestoreOptions: 'reads',
  inspectWindows: 'reads',
  listInstanceHosts: 'reads',
  findInstance: 'reads',
  listHostInstances: 'reads',
  hasOtherDataWorker: 'reads',
  inspectApplication: 'reads',
  locateProjection: 'reads',
  inspectPatroniNode: 'reads',
  searchBackups: 'changes-own-work',
  undoTransaction: 'changes-own-work',
  findEarlierMistake: 'changes-own-work',
  findEventRemovals: 'changes-own-work',
  discardInstance: 'changes-own-work',
  keepInstance: 'changes-own-work',
  removeUnusedInstance: 'changes-own-work',
  writeRepairScript: 'changes-own-work',
  endMigration: 'changes-own-work',
  dumpFromWal: 'backs-up',
  inspectDestination: 'previews',
  previewRestore: 'previews',
  checkRestore: 'previews',
  stageRestore: 'previews',
  previewCopyBack: 'previews',
  previewDatabaseDrop: 'previews',
  planMigration: 'previews',
  listItemsAtRisk: 'checks-target',
  liveFingerprint: 'checks-target',
  runPostCheck: 'checks-target',
  checkMigration: 'checks-target',
  commitRestore: 'changes-target',
  rollBackRestore: 'changes-target',
  copyBack: 'changes-target',
  dropKeptDatabase: 'changes-target',
  runMigration: 'changes-target',
  stopApplication: 'changes-target',
  startApplication: 'changes-target',
  rebuildProjection: 'changes-target',
  pausePatroni: 'changes-target',
  stopReplica: 'changes-target',
  returnToPatroni: 'changes-target',
  reinitializeReplica: 'changes-target',
  resumePatroni: 'changes-target',
  undoPatroniPause: 'changes-target',

  // Warm standbys
  resolveWarmStandby: 'reads',
  recordStandbyPromotion: 'adds-records',
  updateWarmStandby: 'updates-warm-standby',
  drillPromotion: 'updates-warm-standby',
  previewPromotion: 'previews-promotion',
  preparePromotion: 'changes-target',
  openPromotion: 'changes-target',
  cleanUpPromotion: 'changes-target',
  endPromotion: 'changes-target',

  // Failovers and rebuilds
  probeGroups: 'reads',
  probePorts: 'reads',
  inspect: 'reads',
  awaitReplicas: 'changes-own-work',
  hasWalBeyond: 'reads',
  diagnoseStreaming: 'reads',
  checkPlanStep: 'reads',
  describeGroup: 'previews',
  planSwitch: 'plans-switch',
  signsOfLife: 'checks-target',
  isAcceptingWrites: 'checks-target',
  identifySite: 'checks-target',
  awaitReplay: 'checks-target',
  classifySiteData: 'checks-target',
  checkDivergence: 'checks-target',
  prepareStop: 'changes-target',
  fenceOldPrimary: 'changes-target',
  fenceByCommand: 'changes-target',
  releaseFence: 'changes-target',
  unfence: 'changes-target',
  removePendingFence: 'changes-target',
  drainArchive: 'changes-target',
  catchUpFromArchive: 'changes-target',
  promoteReplica: 'changes-target',
  revokePromotion: 'changes-target',
  recordPromotion: 'changes-target',
  archiveInherited: 'changes-target',
  liftSynchronous: 'changes-target',
  recordEvidence: 'changes-target',
  openToClients: 'changes-target',
  updateDns: 'changes-target',
  firstWrite: 'changes-target',
  recordLostWrites: 'adds-records',
  fenceStandby: 'changes-target',
  rewindOldPrimary: 'changes-target',
  recloneOldPrimary: 'changes-target',
  raiseStandbySettings: 'changes-target',
  joinCluster: 'changes-target',
  rejoinStandby: 'changes-target',
  awaitStreaming: 'changes-target',
  removeOldData: 'changes-target',
  inspectPlanStep: 'runs-user-step',
  runPlanStep: 'runs-user-step',
  undoPlanStep: 'runs-user-step',
  releasePlanStep: 'runs-user-step',
  exportLostWrites: 'exports-from-target',

  // Drills and rehearsals
  listDrillSources: 'reads',
  planRestoreDrill: 'reads',
  resolveDrill: 'reads',
  checkScenario: 'reads',
  findDueDrill: 'reads',
  checkDrillCopy: 'reads',
  planRehearsal: 'reads',
  checkRehearsalHost: 'reads',
  awaitRealFailover: 'reads',
  dropDrillCopy: 'changes-own-work',
  cloneGroup: 'changes-own-work',
  runOnScratchGroup: 'changes-own-work',

  // Locks, the audit log and notifications
  readApplicationHolds: 'reads',
  adviseOnRun: 'reads',
  isRunOpen: 'reads',
  detectIncidents: 'reads',
  findRetryDeadline: 'reads',
  wakeWaitingRuns: 'changes-own-work',
  acquireLock: 'changes-own-work',
  writeAuditRecord: 'adds-records',
  sendMessage: 'adds-records',
  ping: 'adds-records',
} as const satisfies Record<string, ActivityEffect>

/** Returns the guard of an activity, or undefined if every worker may run it. */
export function findActivityGuard(type: string): ActivityGuard | undefined {
  const effect = (ACTIVITY_EFFECTS as Record<string, ActivityEffect | undefined>)[type]
  return effect && GUARDS[effect]
}
