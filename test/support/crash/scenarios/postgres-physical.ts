/** Crash scenarios for the failover group's physical source. Its recovery points must match pgBackRest's backups. */
import { STANZA } from '../../../../scripts/quickstart/names.ts'
import type { PairSite } from '../../../../scripts/toolbox/pair.ts'
import type { RecoveryReport } from '../../../../src/contract/results.ts'
import { openStanza } from '../../../../src/drivers/postgres-physical/pgbackrest/stanza.ts'
import { withClient } from '../../session.ts'
import { uniqueId, type Scenario } from '../scenario.ts'
import type { CrashStage, Lane } from '../stage.ts'
import { instanceProblems } from '../checks/instances.ts'
import { findPrimaries, listSites } from '../checks/failover-group.ts'
import { listPoints } from '../checks/repository.ts'
import { serverProblems } from '../checks/source.ts'
import {
  backup,
  commonProblems,
  ensurePoint,
  listPointIds,
  scenarioName,
  workflowStarter,
  type SourceUnderTest,
  verifyRestore,
} from './common.ts'
import { workflowResult, withInstance } from './restores.ts'

export interface StanzaScenarios {
  backup: Scenario
  verifyRestore: Scenario
  pointInTimeRecovery: Scenario
  walSwitch: Scenario
  retention: Scenario
}

/**
 * Names of two sources that share a pgBackRest stanza. The first retains all recovery points, and the second only the
 * newest.
 */
export const KEEP_ALL_SOURCE = 'shop'
export const KEEP_LAST_SOURCE = 'shop-short'

export function stanzaScenarios(stage: CrashStage, lane: Lane): StanzaScenarios {
  const problems = async () => [
    ...(await instanceProblems(lane.scratchDir)),
    ...(await serverProblems(await primarySite(stage), { slots: [stage.stack.pair.slot] })),
    ...(await engineProblems(stage, lane)),
  ]
  const shop: SourceUnderTest = { lane, source: KEEP_ALL_SOURCE, kind: 'physical', problems }
  return {
    backup: backup(shop),
    verifyRestore: verifyRestore(shop),
    pointInTimeRecovery: pointInTimeRecovery(shop, stage),
    walSwitch: walSwitch(shop, stage),
    retention: retention({ ...shop, source: KEEP_LAST_SOURCE }),
  }
}

async function primarySite({ stack }: CrashStage): Promise<PairSite> {
  const [name] = await findPrimaries(stack)
  const site = listSites(stack).find((candidate) => candidate.name === name)
  if (!site) throw new Error('no site accepts writes')
  return site
}

/**
 * Checks that every pgBackRest backup belongs to exactly one recovery point, and that every recovery point's backup
 * exists.
 */
async function engineProblems(stage: CrashStage, lane: Lane): Promise<string[]> {
  const { config } = await primarySite(stage)
  const configFile = lane.config.failoverGroups['shop']?.sites[config.host]?.pgbackrestConfig ?? ''
  const engine = openStanza({ pgbackrestConfig: configFile, stanza: STANZA, osUser: config.osUser })
  const { busy, backups } = await engine.info()
  const points = (
    await Promise.all([KEEP_ALL_SOURCE, KEEP_LAST_SOURCE].map((source) => listPoints(lane, source)))
  ).flat()
  return [
    ...(busy ? ['pgBackRest is still running'] : []),
    ...backups
      .filter(({ label }) => points.filter((point) => point.label === label).length !== 1)
      .map(
        ({ label, pointId }) => `backup ${label}, taken for ${pointId}, does not belong to exactly one recovery point`,
      ),
    ...points
      .filter((point) => !backups.some(({ label }) => label === point.label))
      .map(({ id, label }) => `the backup ${label} of ${id} is missing`),
  ]
}

/**
 * Crash scenario for point-in-time recovery. Inserts one row before and one after the target time. The new instance
 * must have only the first row, and the live database must keep both.
 */
const pointInTimeRecovery = (subject: SourceUnderTest, stage: CrashStage): Scenario => ({
  name: 'pointInTimeRecovery',
  lane: subject.lane,
  async prepare() {
    await ensurePoint(subject)
    const live = await primarySite(stage)
    const [wanted, late] = [uniqueId('wanted'), uniqueId('late')]
    await live.query(`insert into kept (note) values ('${wanted}')`)
    const [row] = await live.query(
      `select to_char(clock_timestamp() at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') as time`,
    )
    await live.query(`select pg_sleep(0.1); insert into kept (note) values ('${late}')`)
    const target = { time: String(row?.['time']) }
    const count = `select count(*) filter (where note = '${wanted}')::int as wanted, count(*) filter (where note = '${late}')::int as late from kept`
    return {
      start: workflowStarter(subject.lane, 'pointInTimeRecovery', {
        source: KEEP_ALL_SOURCE,
        target,
        tables: ['public.kept'],
      }),
      async compare(crashed) {
        const report = workflowResult<RecoveryReport>(crashed)
        const inspect = async (connection: string) => {
          const { rows } = await withClient(connection, {}, (client) =>
            client.query<{ wanted: number; late: number }>(count),
          )
          return rows[0]?.wanted === 1 && rows[0].late === 0
            ? []
            : [`the new instance holds ${JSON.stringify(rows[0])}`]
        }
        const restoredProblems = report
          ? await withInstance(subject, report.instance, () => inspect(report.connection))
          : []
        const [now] = await live.query(count)
        const untouched =
          now?.['wanted'] === 1 && now['late'] === 1 ? [] : [`the live database holds ${JSON.stringify(now)}`]
        return [...restoredProblems, ...untouched, ...(await commonProblems(subject, crashed))]
      },
    }
  },
})

/**
 * Crash scenario for a WAL switch. All WAL that was written before the workflow started must be archived when it ends.
 */
const walSwitch = (subject: SourceUnderTest, stage: CrashStage): Scenario => ({
  name: 'walSwitch',
  lane: subject.lane,
  async prepare() {
    const live = await primarySite(stage)
    await live.query(`insert into kept (note) values ('${uniqueId('switched')}')`)
    const [row] = await live.query('select pg_walfile_name(pg_current_wal_insert_lsn()) as segment')
    const written = String(row?.['segment'])
    return {
      start: workflowStarter(subject.lane, 'walSwitch', { source: KEEP_ALL_SOURCE }),
      async compare(crashed) {
        const [archiver] = await live.query('select last_archived_wal as segment from pg_stat_archiver')
        const archived = archiver?.['segment']
        const isArchived = typeof archived === 'string' && archived >= written
        const late = isArchived ? [] : [`the archive ends with ${archived ?? 'nothing'}, before ${written}`]
        return [...late, ...(await commonProblems(subject, crashed, { audit: false }))]
      },
    }
  },
})

/**
 * Crash scenario for retention, which must prune the older of two recovery points together with its pgBackRest backup.
 */
const retention = (subject: SourceUnderTest): Scenario => ({
  name: scenarioName('retention', subject),
  lane: subject.lane,
  async prepare() {
    const { lane, source } = subject
    // A backup applies retention when it ends, so a hold must protect the older recovery point until the round starts.
    const older = await ensurePoint(subject)
    const held = {
      format: 'holdfast/v1',
      type: 'hold',
      source,
      id: older,
      actor: 'crash',
      reason: 'until the round',
    } as const
    const catalog = await lane.services.catalog('hot')
    await catalog.addHold({ ...held, held: true, at: new Date().toISOString() })
    await lane.runWithoutCrash(workflowStarter(lane, 'backup', { source }))
    await catalog.addHold({ ...held, held: false, at: new Date().toISOString() })
    const newer = (await listPointIds(subject)).at(-1)
    return {
      start: workflowStarter(lane, 'retention', { source }),
      async compare(crashed) {
        const remaining = await listPointIds(subject)
        const isExpected = remaining.length === 1 && remaining[0] === newer && newer !== older
        return [
          ...(isExpected ? [] : [`remaining: ${remaining.join(', ') || 'none'} instead of ${newer}`]),
          ...(await commonProblems(subject, crashed, { audit: false })),
        ]
      },
    }
  },
})
