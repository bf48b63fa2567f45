/**
 * The activities that a worker refuses if its configuration is not the expected one. It then throws CONFIG_DIFFERS
 * before the activity has any effect, and the workflow offers the activity to the other workers.
 */

/** They read a source for a backup. If the run accepts a worker with an unapplied configuration, it marks the backup. */
export const BACKUP_ACTIVITIES: readonly string[] = ['preflight', 'snapshot', 'dump', 'upload']

/** They delete or move backups or WAL, or plan that. They need the applied configuration, except in a dry run. */
export const PRUNING_ACTIVITIES: readonly string[] = [
  ...['planRetention', 'checkDeletable', 'deletePoints', 'removeLeftovers', 'movePoints'],
  ...['expireSnapshots', 'expireArchive', 'planWalPruning', 'deleteWal'],
]

/**
 * The activities that inspect a live system before a run changes it. The first successful activity fixes the target of
 * its run: all later ones must have the same target.
 */
export const PREVIEW_ACTIVITIES: readonly string[] = [
  ...['inspectDestination', 'previewRestore', 'checkRestore', 'stageRestore', 'previewCopyBack'],
  ...['previewDatabaseDrop', 'planMigration', 'planSwitch', 'previewPromotion'],
]

/** They change or fence a live system, and must have the target of their run. */
export const WRITING_ACTIVITIES: readonly string[] = [
  ...['commitRestore', 'rollBackRestore', 'runPostCheck', 'listItemsAtRisk', 'copyBack', 'dropKeptDatabase'],
  ...['runMigration', 'checkMigration', 'liveFingerprint', 'pausePatroni', 'stopReplica'],
  ...['prepareStop', 'fenceOldPrimary', 'fenceByCommand', 'releaseFence', 'unfence', 'promoteReplica'],
  ...['liftSynchronous', 'openToClients', 'updateDns', 'firstWrite'],
  ...['fenceStandby', 'rewindOldPrimary', 'recloneOldPrimary', 'preparePromotion', 'openPromotion'],
]

/** Returns true if a worker may refuse the activity. */
export const isGuardedActivity = (type: string): boolean =>
  [BACKUP_ACTIVITIES, PRUNING_ACTIVITIES, PREVIEW_ACTIVITIES, WRITING_ACTIVITIES].some((types) => types.includes(type))
