/**
 * The slow test files that `.ci/run` runs after the fast suite. Together they must take no more than about twelve
 * minutes on two cores.
 */

const DATA_LOSS_GUARDS = [
  'chaos/workflows',
  'conformance/deltas',
  'drivers/postgres-physical/archive-expiry',
  'drivers/postgres-physical/wal-streaming',
  'table-restore/copy-back',
  'table-restore/copy-back-definitions',
  'table-restore/copy-back-safety',
  'table-restore/copy-back-triggers',
  'table-restore/repair-script',
  'table-restore/revert',
  'table-restore/select-rows',
  'table-restore/undo-changes',
  'drivers/files/files-backup',
  'drivers/files/files-delta',
  'drivers/files/files-edges',
  'drivers/common/own-storage',
  'drivers/postgres-logical/postgres-definitions',
  'drivers/postgres-logical/postgres-load-order',
  'drivers/postgres-logical/postgres-logical-cases',
  'drivers/postgres-logical/postgres-logical-migrations',
  'drivers/postgres-logical/postgres-logical-parallel',
  'drivers/postgres-logical/postgres-other-server',
  'drivers/postgres-logical/postgres-reader',
  'drivers/postgres-logical/postgres-server-copy',
  'drivers/postgres-logical/postgres-skip-pages',
  'drivers/postgres-logical/postgres-standby-age',
  'drivers/postgres-logical/postgres-user-code',
  'drivers/postgres-logical/postgres-user-names',
  'e2e/skip-damaged',
  'e2e/total-loss',
  'e2e/undo-transaction',
  'workflows/backup-cases',
  'workflows/locks',
  'workflows/replicas',
]

const RESTORES_IN_PLACE = [
  'drivers/files/files-in-place',
  'drivers/postgres-logical/postgres-logical-in-place',
  'drivers/postgres-physical/postgres-physical-swap',
  'workflows/restore-cases',
  'workflows/restore-commit',
]

const FAILOVER = [
  'failover/archive-catch-up',
  'failover/concurrent-fences',
  'failover/dns-rfc2136',
  'failover/failover-complete-fence',
  'failover/failover-failback',
  'failover/failover-fence',
  'failover/failover-fence-checks',
  'failover/failover-promote',
  'failover/failover-readiness',
  'failover/failover-synchronous',
  'workflows/drill',
  'workflows/parked-steps',
  'workflows/rehearsal-defaults',
]

/** The fast suite backs up, verifies and restores the other kinds of source, in test/e2e/sources.test.ts. */
const ENGINES = [
  'drivers/bucket/bucket',
  'drivers/files/files',
  'drivers/nats/nats',
  'drivers/postgres-logical/postgres-logical',
  'drivers/postgres-physical/postgres-physical',
  'drivers/qdrant/qdrant',
  'drivers/redis/redis',
  'drivers/rocksdb/rocksdb',
]

/** Paths relative to the project root. CI fails if one is missing or skips a test. */
export const CI_FILES = [...DATA_LOSS_GUARDS, ...RESTORES_IN_PLACE, ...FAILOVER, ...ENGINES].map(
  (name) => `test/${name}.slow.test.ts`,
)

/** The toolbox programs that these files need in addition to Patroni and the fast suite's programs. */
export const CI_PROGRAMS = ['gpg', 'gpgconf', 'gpg-agent', 'postgres-14', 'postgres-17', 'postgres-18', 'versitygw']
