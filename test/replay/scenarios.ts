/**
 * Scenarios that run each workflow type with fake activities. Their recorded histories are the input of the replay
 * tests.
 */
import { createBackupActivities } from '../../activities/backup/backup.ts'
import type { Services } from '../../activities/runtime/services.ts'
import { type Config, logicalSource } from '../../src/config/schema.ts'
import { confirmUpdate, refreshPreviewUpdate } from '../../src/contract/decisions.ts'
import type { Source } from '../../src/drivers/source.ts'
import { createMemoryStore } from '../support/memory-store.ts'
import { catalogOn, putArtifact } from '../support/catalog.ts'
import { drills } from './drills.ts'
import { fail, failovers, lock, viewed } from './failovers.ts'
import { importScenario } from './import.ts'
import { notification } from './notification.ts'
import { outages } from './outages.ts'
import { warmStandbys } from './warm-standby.ts'
import { createGate, FINGERPRINT, POINT, nonRetryableFailure, sourceFakes } from '../support/workflows/source.ts'
import type { Fakes, Scenario } from '../support/workflows/stage.ts'

export const TABLES = 200
const source = { source: 'orders' }
const pitr = { ...source, target: { time: '2026-01-15T12:00:00Z' }, tables: ['public.orders'] }
const old = [{ id: '20250101_120000_manual', reason: 'older than 30d' }]
const prunes: Fakes = { planRetention: async ({ source }) => ({ source, keep: [], delete: old, locked: [], held: [] }) }

/** Returns the real backup activities on an in-memory store, with a fake driver that stores one artifact per table. */
function manyTables(): Fakes {
  const store = createMemoryStore()
  const catalog = catalogOn(store)
  const names = Array.from({ length: TABLES }, (_, n) => `table_${n}`)
  const driver: Partial<Source> = {
    kind: 'postgres-logical',
    preflight: async () => ({ versions: { server: '15' }, estimateBytes: 1000, checks: [] }),
    backup: async (_, { id }) => ({
      artifacts: await Promise.all(names.map((name) => putArtifact(store, 'orders', id, name))),
      consistency: { time: '2026-01-15T12:00:00Z' },
      sizeBytes: 1000,
      fileCount: TABLES,
      warnings: [],
    }),
  }
  const config = {
    sources: {
      orders: logicalSource.parse({ driver: 'postgres-logical', connection: '${env:UNUSED}', repository: 'hot' }),
    },
    repositories: { hot: {} },
    encryption: { recipients: [] },
    failoverGroups: {},
  }
  const services = {
    config: config as unknown as Config,
    store: async () => store,
    catalog: async () => catalog,
    driver: async () => driver as Source,
    limits: () => ({}),
  } as Partial<Services>
  return { ...sourceFakes(prunes), ...createBackupActivities(services as Services) }
}

function backups(): Scenario[] {
  const cancelled = createGate()
  return [
    { name: 'backup', type: 'backup', input: { ...source, verify: 'full', tags: ['nightly'] }, fakes: manyTables() },
    {
      name: 'backup-staged',
      type: 'backup',
      input: source,
      fakes: sourceFakes({ resolveSource: async () => ({ driver: 'redis', staged: true }) }),
    },
    {
      name: 'rebuildProjection',
      type: 'rebuildProjection',
      input: { projection: 'graph', parameters: { from_sequence: 0 }, requestedBy: 'ana' },
      fakes: sourceFakes({
        locateProjection: async () => ({ name: 'graph' }),
        rebuildProjection: async () => ({ projection: 'graph', response: {} }),
      }),
    },
    {
      name: 'recoverSite',
      type: 'recoverSite',
      input: { set: 'everything', requestedBy: 'ana', confirm: 'ab' },
      fakes: sourceFakes({
        findSet: async () => ({
          id: '20260115_120000_everything',
          members: [{ source: 'orders', repository: 'hot', required: true, after: [], barrier: {}, id: POINT }],
        }),
        planSet: async () => ({ members: [{ name: 'orders', required: true, after: [] }], parallel: 1 }),
        readTargetFingerprint: async () => FINGERPRINT,
        computeConfirmationDigest: async () => ({ digest: 'ab' }),
      }),
    },
    {
      name: 'backupWhenDue',
      type: 'backupWhenDue',
      input: source,
      fakes: sourceFakes({ isDue: async () => ({ due: true, detail: '10000 entries since the last point' }) }),
    },
    {
      name: 'backupSet',
      type: 'backupSet',
      input: { set: 'everything' },
      fakes: sourceFakes({
        planSet: async () => ({
          members: ['orders', 'users'].map((name) => ({ name, required: name === 'orders', after: [] })),
          parallel: 1,
        }),
        markBarrier: async () => ({ lsn: '0/1' }),
        recordSet: async () => ({ id: '20260115_120000_everything', complete: true, checks: [] }),
      }),
    },
    { name: 'backup-failed', ends: 'FAILED', type: 'backup', input: source, fakes: sourceFakes({ publish: fail }) },
    {
      name: 'backup-cancelled',
      ends: 'CANCELLED',
      type: 'backup',
      input: source,
      fakes: sourceFakes({ dump: cancelled.wait(async () => ({})) }),
      meanwhile: async (run) => {
        await cancelled.reached()
        await run.cancel()
      },
    },
    {
      name: 'backup-unverified',
      type: 'backup',
      input: { ...source, verify: 'full' },
      fakes: sourceFakes({ verifyPoint: async () => ({ ok: false, failures: ['digest'] }), planRetention: fail }),
    },
  ]
}

function recoveries(): Scenario[] {
  const restore = { ...source, recoveryPoint: 'latest', requestedBy: 'ana' }
  const live = { ...restore, inPlace: true, confirm: FINGERPRINT }
  return [
    { name: 'verifyRestore', type: 'verifyRestore', input: source, fakes: sourceFakes() },
    { name: 'restore', type: 'restore', input: live, fakes: sourceFakes() },
    {
      name: 'restore-confirmed',
      type: 'restore',
      input: { ...restore, inPlace: true },
      fakes: sourceFakes(),
      async meanwhile(run) {
        await viewed(run, 'the preview', (view) => view.decision !== undefined)
        await run.executeUpdate(refreshPreviewUpdate)
        await run.executeUpdate(confirmUpdate, { args: [{ actor: 'bo', preview: 2 }] })
      },
    },
    { name: 'restore-new-instance', type: 'restore', input: restore, fakes: sourceFakes() },
    {
      name: 'restore-failed',
      ends: 'FAILED',
      type: 'restore',
      input: live,
      fakes: sourceFakes({ commitRestore: fail }),
    },
    { name: 'pointInTimeRecovery', type: 'pointInTimeRecovery', input: pitr, fakes: sourceFakes() },
    {
      name: 'pointInTimeRecovery-failed',
      ends: 'FAILED',
      type: 'pointInTimeRecovery',
      input: pitr,
      fakes: sourceFakes({ stageRestore: fail }),
    },
    {
      name: 'copyBack',
      type: 'copyBack',
      input: { ...source, instance: 'pitr-1', tables: ['t'], requestedBy: 'ana' },
      fakes: sourceFakes(),
    },
    {
      name: 'dropKeptDatabase',
      type: 'dropKeptDatabase',
      input: { ...source, database: 'old', confirm: 'old/1', requestedBy: 'ana' },
      fakes: sourceFakes(),
    },
    {
      name: 'keepInstance',
      type: 'keepInstance',
      input: { ...source, instance: 'pitr-1', requestedBy: 'ana' },
      fakes: sourceFakes(),
    },
    { name: 'listInstances', type: 'listInstances', input: { queues: ['holdfast-data'] }, fakes: sourceFakes() },
    {
      name: 'readWindows',
      type: 'readWindows',
      input: { ...source, repositories: ['hot'], hosts: ['db1', 'db2'] },
      fakes: sourceFakes({ inspectWindows: async () => ({ hot: { problem: 'no stanza' } }) }),
    },
    {
      name: 'writeDeferredRecord',
      type: 'writeDeferredRecord',
      isChild: true,
      input: { workflow: 'backup', outcome: 'success' },
      fakes: sourceFakes(),
    },
    {
      name: 'expectedRecords',
      type: 'expectedRecords',
      input: {},
      fakes: {},
      meanwhile: (run) =>
        run
          .signal('change', { [`${POINT}/manifest.json`]: '1' })
          .then(() => run.cancel())
          .then(() => {}),
      ends: 'CANCELLED',
    },
    {
      name: 'livenessProbe',
      type: 'livenessProbe',
      input: {},
      fakes: {},
      meanwhile: async (run) => void (await run.cancel()),
      ends: 'CANCELLED',
    },
    {
      name: 'storedValue',
      type: 'storedValue',
      input: {},
      fakes: {},
      meanwhile: async (run) => void (await run.cancel()),
      ends: 'CANCELLED',
    },
    {
      name: 'streamWal',
      type: 'streamWal',
      input: { source: 'shop', slot: 'holdfast_0123456789ab' },
      fakes: { receiveWal: () => Promise.reject(new Error('the worker stops')), dropWalSlot: async () => undefined },
      meanwhile: (run) => run.signal('remove'),
    },
    { name: 'watchGroups', type: 'watchGroups', input: {}, fakes: { probeGroups: async () => undefined } },
    {
      name: 'recordFence',
      type: 'recordFence',
      input: {
        group: 'shop',
        site: 'east',
        primary: 'west',
        primaryHost: 'db2',
        epoch: 2,
        method: 'attested',
        wasWritable: true,
      },
      fakes: sourceFakes({ removePendingFence: async () => undefined }),
    },
    {
      name: 'discardInstance',
      type: 'discardInstance',
      input: { ...source, instance: 'pitr-1' },
      fakes: sourceFakes(),
    },
  ]
}

function migrations(): Scenario[] {
  const input = { ...source, schemaVersion: 3, run: 'default', requestedBy: 'ana' }
  return [
    { name: 'migrate', type: 'migrate', input, fakes: sourceFakes() },
    { name: 'migrate-failed', ends: 'FAILED', type: 'migrate', input, fakes: sourceFakes({ runMigration: fail }) },
    {
      name: 'migrate-unrestored',
      ends: 'FAILED',
      type: 'migrate',
      input,
      fakes: sourceFakes({ checkMigration: fail, stageRestore: fail }),
    },
  ]
}

/** Imports two backups. A third is already imported, and one file is not a backup. */
/**
 * Scenarios for replicas: standalone replication, replication after a backup, and fallback from a corrupt recovery
 * point.
 */
function replicas(): Scenario[] {
  const copied: Fakes = { resolveSource: async () => ({ driver: 'postgres-logical', replicas: ['dr'] }) }
  const whole = (place: object) => 'repository' in place
  const recovered = sourceFakes()['stageRestore'] as Fakes[string]
  const damaged: Fakes = {
    findNextReplica: async () => ({ repository: 'dr' }),
    verifyPoint: async (asked) => ({
      ...asked,
      ok: whole(asked),
      seconds: 1,
      checks: 3,
      passed: 3,
      failures: whole(asked) ? [] : ['damaged'],
    }),
  }
  return [
    {
      name: 'replicate',
      type: 'replicate',
      input: source,
      fakes: sourceFakes({ ...prunes, replicateAnnotations: async () => ({ problems: ['altered'] }) }),
    },
    {
      name: 'replicate-wal',
      type: 'replicate',
      input: source,
      fakes: sourceFakes({
        listReplicaTargets: async () => ({ targets: [{ to: 'dr', verify: 'read', wal: true }] }),
        replicateWalArchives: async () => [{ archive: 'log', segments: 2, bytes: 80 }],
      }),
    },
    { name: 'backup-replicated', type: 'backup', input: source, fakes: sourceFakes(copied) },
    {
      name: 'verifyRestore-replica',
      type: 'verifyRestore',
      input: { ...source, depth: 'read' },
      fakes: sourceFakes(damaged),
    },
    {
      name: 'restore-replica',
      type: 'restore',
      input: { ...source, recoveryPoint: POINT, requestedBy: 'ana' },
      fakes: sourceFakes(damaged),
    },
    {
      name: 'pointInTimeRecovery-replica',
      type: 'pointInTimeRecovery',
      input: pitr,
      fakes: sourceFakes({
        ...damaged,
        stageRestore: async (asked) => {
          if (!whole(asked)) throw nonRetryableFailure('INTEGRITY', 'damaged')
          return recovered(asked)
        },
      }),
    },
  ]
}

function archived(): Scenario[] {
  const resolvePoint = async () => ({ id: POINT, archived: 'GLACIER' })
  const retrievalFakes = (): Fakes => {
    let looks = 0
    return {
      resolvePoint,
      retrievePoint: async () => ({ archived: 3, remaining: looks++ < 3 ? 3 : 0, tier: 'Standard', pollSeconds: 1 }),
    }
  }
  const copiedLater = (): Fakes => {
    let plans = 0
    const toRetrieve = [{ id: POINT, archived: 'GLACIER' }]
    const planned = { unverified: [], skipped: [], remaining: 0 }
    return {
      ...retrievalFakes(),
      planReplication: async () =>
        plans++ === 0 ? { ...planned, points: [], toRetrieve } : { ...planned, points: [{ id: POINT }] },
    }
  }
  const rotatedLater = (): Fakes => {
    const toRetrieve = [{ id: POINT, archived: 'GLACIER' }]
    const report = { ...source, recipients: ['age1new'], points: 1, formerRecipients: {}, problems: [] }
    const rotateKeys = async ({ retrieve = false }) =>
      retrieve ? { ...report, rotated: 0, ids: [], toRetrieve } : { ...report, rotated: 1, ids: [POINT] }
    return { ...retrievalFakes(), rotateKeys }
  }
  const move = [{ id: POINT, storageClass: 'GLACIER' }]
  const moving: Fakes = {
    planRetention: async ({ source }) => ({
      source,
      keep: [{ id: POINT, reasons: ['newest'] }],
      delete: [],
      locked: [],
      held: [],
      transitions: move,
    }),
    movePoints: async () => ({ objects: 3, bytes: 400, locked: 0 }),
  }
  const walRetention = [{ archive: 'log', keep: '30d' }]
  const logging: Fakes = {
    planRetention: async ({ source }) => ({ source, keep: [], delete: [], locked: [], held: [], walRetention }),
    planWalPruning: async ({ archive, keep }) => ({
      archive,
      keep,
      segments: 2,
      bytes: 80,
      first: '1-10.wal',
      last: '11-20.wal',
    }),
    deleteWal: async () => ({}),
  }
  return [
    {
      name: 'replicate-archived',
      type: 'replicate',
      input: { ...source, retrieve: true },
      fakes: sourceFakes(copiedLater()),
    },
    {
      name: 'rotateKeys-archived',
      type: 'rotateKeys',
      input: { ...source, retrieve: true },
      fakes: sourceFakes(rotatedLater()),
    },
    { name: 'retention-moves', type: 'retention', input: source, fakes: sourceFakes(moving) },
    { name: 'retention-wal', type: 'retention', input: source, fakes: sourceFakes(logging) },
    {
      name: 'restore-archived',
      type: 'restore',
      input: { ...source, recoveryPoint: POINT, requestedBy: 'ana' },
      fakes: sourceFakes(retrievalFakes()),
    },
    {
      name: 'pointInTimeRecovery-archived',
      type: 'pointInTimeRecovery',
      input: pitr,
      fakes: sourceFakes({
        ...retrievalFakes(),
        planRecovery: async () => ({ id: POINT, timeline: 1, walSwitched: true, warnings: [], archived: 'GLACIER' }),
      }),
    },
    {
      name: 'verifyRestore-archived',
      ends: 'FAILED',
      type: 'verifyRestore',
      input: source,
      fakes: sourceFakes(retrievalFakes()),
    },
  ]
}

function points(): Scenario[] {
  const point = { ...source, recoveryPoint: POINT }
  return [
    importScenario(),
    ...replicas(),
    { name: 'retention', type: 'retention', input: {}, fakes: sourceFakes(prunes) },
    ...archived(),
    {
      name: 'deleteRecoveryPoint',
      type: 'deleteRecoveryPoint',
      input: { ...point, confirm: POINT },
      fakes: sourceFakes(),
    },
    {
      name: 'holdRecoveryPoint',
      type: 'holdRecoveryPoint',
      input: { ...point, requestedBy: 'ana', reason: 'legal case' },
      fakes: sourceFakes(),
    },
    { name: 'rotateKeys', type: 'rotateKeys', input: {}, fakes: sourceFakes() },
    { name: 'checkRepository', type: 'checkRepository', input: { repair: true }, fakes: sourceFakes() },
    { name: 'checkKeys', type: 'checkKeys', input: {}, fakes: sourceFakes() },
    {
      name: 'checkKeys-failed',
      ends: 'FAILED',
      type: 'checkKeys',
      input: {},
      fakes: sourceFakes({
        checkKeys: async () => {
          throw nonRetryableFailure('KEY_WRONG', 'the age identity does not open it')
        },
      }),
    },
    { name: 'walSwitch', type: 'walSwitch', input: source, fakes: sourceFakes() },
    notification(),
  ]
}

export const scenarios = (): Scenario[] => [
  ...backups(),
  ...outages(),
  ...recoveries(),
  ...migrations(),
  ...points(),
  ...failovers(),
  ...drills(),
  ...warmStandbys(),
  lock(),
]
