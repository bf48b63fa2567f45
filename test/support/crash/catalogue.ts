/**
 * Lists all crash scenarios in execution order, each with its lane. A lane is an isolated test environment whose
 * scenarios run in sequence, each starting from the state that the previous scenario left.
 */
import type { Scenario } from './scenario.ts'
import { openLogicalLane } from './scenarios/postgres-logical.ts'
import { openCatalogLane } from './scenarios/catalog.ts'
import { openFailoverLane } from './scenarios/failover.ts'
import { openSampleLane } from './scenarios/samples.ts'
import { openSetsLane } from './scenarios/sets-lane.ts'
import { stanzaScenarios } from './scenarios/postgres-physical.ts'
import type { CrashStage } from './stage.ts'
import { ALL_SAMPLES } from '../sources/index.ts'
import { openWarmStandbyLane } from './scenarios/warm-standby.ts'

const POSTGRES = [
  ['postgres-logical', 'backup'],
  ['postgres-logical', 'verifyRestore'],
  ['postgres-logical', 'restore'],
  ['postgres-logical', 'restore in-place'],
  ['postgres-logical', 'copyBack'],
  ['postgres-logical', 'discardInstance'],
  ['postgres-logical', 'retention'],
  ['failover', 'backup physical'],
  ['failover', 'verifyRestore physical'],
  ['failover', 'pointInTimeRecovery'],
  ['failover', 'walSwitch'],
  ['failover', 'retention physical'],
  ['failover', 'evaluateReadiness'],
  ['failover', 'failover planned'],
  ['failover', 'rebuildStandby'],
  ['failover', 'restore in-place physical'],
  ['failover', 'failover'],
  ['failover', 'failback'],
] as const
/** Scenarios that manage existing recovery points. */
const CATALOG = [
  ['catalog', 'replicate'],
  ['catalog', 'checkRepository'],
  ['catalog', 'rotateKeys'],
  ['catalog', 'checkKeys'],
  ['catalog', 'holdRecoveryPoint'],
  ['catalog', 'holdRecoveryPoint release'],
  ['catalog', 'deleteRecoveryPoint'],
  ['catalog', 'importBackups'],
] as const
/** Scenarios for sets of sources, migrations and projection rebuilds. */
const SETS = [
  ['sets', 'backupSet'],
  ['sets', 'recoverSite'],
  ['sets', 'migrate'],
  ['sets', 'rebuildProjection'],
] as const
const WARM_STANDBY = [
  ['warm-standby', 'updateWarmStandby'],
  ['warm-standby', 'promoteWarmStandby'],
] as const
/** Maps each workflow that has no crash scenario to the reason why it needs none. */
export const EXEMPT_WORKFLOWS: Readonly<Record<string, string>> = {
  backupWhenDue: 'only decides whether to start the backup workflow',
  drill: 'changes data only through its child workflows, or on scratch servers',
  dropKeptDatabase: 'runs one DROP DATABASE, and a retry accepts that the database is gone',
  keepInstance: 'replaces one file atomically',
  listInstances: 'changes nothing',
  readWindows: 'changes nothing',
  rehearseSwitch: 'runs the code of failover and failback, on scratch servers',
  notify: 'changes no data; test/workflows/notify.test.ts stops its worker during a delivery',
  recordFence: 'only removes a file and writes an audit record, and retries both without a limit',
  writeDeferredRecord: 'only writes an audit record, and retries without a limit',
  expectedRecords: 'has no activities, and never ends; it runs during the crashes of every scenario',
  livenessProbe: 'has no activities, and never ends',
  storedValue: 'has no activities, and never ends',
  streamWal: 'never ends; test/e2e/continuous.slow.test.ts kills its worker',
  watchGroups: 'only reads, and never ends; it runs during the crashes of every scenario with a failover group',
  resourceLock: 'runs no activity; every other scenario acquires and releases locks during its crashes',
}
/**
 * Scenarios for the sample sources (Redis, NATS and so on). Each source has its own lane, an isolated test environment.
 */
const OTHERS = Object.keys(ALL_SAMPLES).flatMap((name) =>
  ['backup', 'verifyRestore', 'restore in-place'].map((workflow) => [name, `${workflow} ${name}`] as const),
)
export const SCENARIOS: readonly (readonly [lane: string, name: string])[] = [
  ...POSTGRES,
  ...CATALOG,
  ...SETS,
  ...WARM_STANDBY,
  ...OTHERS,
]

/** Starts the servers of a lane (an isolated test environment) and returns the scenarios that run in it. */
export async function openScenarios(stage: CrashStage, lane: string): Promise<Scenario[]> {
  if (lane === 'postgres-logical') {
    const { backup, verifyRestore, restore, restoreInPlace, copyBack, discard, retention } =
      await openLogicalLane(stage)
    return [backup, verifyRestore, restore, restoreInPlace, copyBack, discard, retention]
  }
  if (lane === 'catalog') return openCatalogLane(stage)
  if (lane === 'warm-standby') return openWarmStandbyLane(stage)
  if (lane === 'sets') return openSetsLane(stage)
  if (lane in ALL_SAMPLES) {
    const { backup, verifyRestore, restoreInPlace } = await openSampleLane(stage, lane)
    return [backup, verifyRestore, restoreInPlace]
  }
  const {
    lane: opened,
    readiness,
    failoverPlanned,
    failover,
    failback,
    rebuildStandby,
    restoreInPlace,
  } = await openFailoverLane(stage)
  const { backup, verifyRestore, pointInTimeRecovery, walSwitch, retention } = stanzaScenarios(stage, opened)
  return [
    backup,
    verifyRestore,
    pointInTimeRecovery,
    walSwitch,
    retention,
    readiness,
    failoverPlanned,
    rebuildStandby,
    restoreInPlace,
    failover,
    failback,
  ]
}
