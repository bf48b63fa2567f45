/** The slow test files that `.ci/run` runs after the fast suite. Together they must take no more than about eight minutes on two cores. */

const DATA_LOSS_GUARDS = [
  'conformance/deltas',
  'drivers/archive-expiry',
  'drivers/copy-back',
  'drivers/copy-back-safety',
  'drivers/copy-back-triggers',
  'drivers/files-backup',
  'drivers/files-delta',
  'drivers/files-edges',
  'drivers/own-storage',
  'drivers/postgres-logical-cases',
  'drivers/postgres-logical-migrations',
  'drivers/postgres-logical-parallel',
  'drivers/postgres-standby-age',
  'drivers/postgres-user-code',
  'e2e/own-storage',
  'e2e/skip-damaged',
  'e2e/total-loss',
  'workflows/backup-cases',
  'workflows/locks',
  'workflows/replicas',
]

const RESTORES_IN_PLACE = [
  'conformance/in-place-postgres',
  'drivers/files-in-place',
  'drivers/postgres-logical-in-place',
  'drivers/postgres-physical-swap',
  'drivers/postgres-server-copy',
  'workflows/restore-cases',
  'workflows/restore-commit',
]

const FAILOVER = [
  'drivers/dns-rfc2136',
  'drivers/failover-complete-fence',
  'drivers/failover-failback',
  'drivers/failover-fence',
  'drivers/failover-fence-checks',
  'drivers/failover-promote',
  'drivers/failover-readiness',
  'drivers/failover-synchronous',
  'workflows/drill',
  'workflows/parked-steps',
]

const ENGINES = [
  'drivers/bucket',
  'drivers/falkordb',
  'drivers/files',
  'drivers/nats',
  'drivers/postgres-events',
  'drivers/postgres-logical',
  'drivers/postgres-physical',
  'drivers/qdrant',
  'drivers/raft-cluster',
  'drivers/redis',
  'drivers/rocksdb',
  'drivers/sqlite',
  'drivers/temporal',
  'drivers/vault',
]

const OTHERS = ['chaos/workflows', 'e2e/cli', 'e2e/cli-init', 'unit/scripts/run-suites']

/** Paths relative to the project root. CI fails if one is missing or skips a test. */
export const CI_FILES = [...DATA_LOSS_GUARDS, ...RESTORES_IN_PLACE, ...FAILOVER, ...ENGINES, ...OTHERS].map(
  (name) => `test/${name}.slow.test.ts`,
)

/** The toolbox programs that these files need in addition to those of the fast suite and Patroni. */
export const CI_PROGRAMS = ['gpg', 'gpgconf', 'gpg-agent', 'postgres-17', 'postgres-18', 'versitygw']
