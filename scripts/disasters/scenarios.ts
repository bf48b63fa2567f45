/** The disaster scenarios. Each starts with east as the primary of a ready group, and may leave the network cut. */
import type { Overview } from '../../src/monitoring/status/health.ts'
import type { PointListing } from '../../src/history/list-points.ts'
import { checkGuarantees } from './guarantees.ts'
import { listOpenAlarms, readJson, readPages, requestPage, runCommand, startRun } from './operator.ts'
import { awaitCommand, nodeScript, queryHost, SITES } from './setup.ts'
import {
  answerPage,
  awaitArchiving,
  awaitCommits,
  awaitFenceAfterReturn,
  type Disaster,
  failOver,
  recoverOffline,
  region,
  returnToNormal,
} from './steps.ts'
import { loseRegionWithTemporal, rejectFailoverAfterTakeover } from './takeover.ts'
import { killLeader, restoreCluster, silenceCluster } from './patroni.ts'

/** The activities of a planned switch, in order. */
const SWITCH_STEPS = [
  'prepareStop',
  'fenceOldPrimary',
  'awaitReplay',
  'promoteReplica',
  'updateDns',
  'firstWrite',
  'drainArchive',
  'rejoinStandby',
  'awaitStreaming',
  'openToClients',
]

/**
 * The number of commits that a writer makes in about a minute, which is the time within which a dead primary must be
 * reported.
 */
const COMMITS_PER_MINUTE = 600

/** The scenarios by name. */
export const SCENARIOS: Record<string, (disaster: Disaster) => Promise<void>> = {
  'killed-primary': killPrimary,
  'silent-region': silenceRegion,
  'region-with-temporal': loseRegionWithTemporal,
  'rejected-after-takeover': rejectFailoverAfterTakeover,
  'control-cut': cutControl,
  'sites-cut': cutSites,
  'silent-repository': silenceRepository,
  'lost-control': loseControl,
  'patroni-killed-leader': killLeader,
  'patroni-restore': restoreCluster,
  'patroni-silent-region': silenceCluster,
  ...Object.fromEntries(
    SWITCH_STEPS.map((step) => [`cut-at-${step}`, (disaster: Disaster) => cutPlannedSwitch(disaster, step)]),
  ),
}

/**
 * Runs a scenario, returns to normal, and checks the guarantees. Returns the number of commits that were lost and
 * exported.
 */
export async function runScenario(name: string, context: Omit<Disaster, 'record'>): Promise<number> {
  const scenario = SCENARIOS[name]
  if (!scenario) throw new Error(`There is no scenario "${name}"; choose from ${Object.keys(SCENARIOS).join(', ')}`)
  const disaster = { ...context, record: { startedAt: Date.now(), switches: [], exports: [] } }
  await awaitCommits(disaster, 'client', disaster.record.startedAt, 10 + disaster.random(50))
  await scenario(disaster)
  await returnToNormal(disaster)
  const exported = await checkGuarantees(disaster.bed, disaster.record, 'east')
  if (name.endsWith('silent-region') && exported === 0)
    throw new Error('East accepted writes while it was silent, but none was exported')
  return exported
}

async function killPrimary(disaster: Disaster): Promise<void> {
  const failedAt = Date.now()
  await disaster.bed.hosts.east.shell('pkill -KILL -x postgres')
  await answerPage(disaster, failedAt, 'crash')
}

/** East keeps serving its own writer, while the operators believe that it is down and attest its fence. */
async function silenceRegion(disaster: Disaster): Promise<void> {
  const { bed } = disaster
  await measureStatus(disaster, 'usual')
  const failedAt = Date.now()
  await bed.cut(region('east'))
  const watchStatus = async () => {
    await measureStatus(disaster, 'first')
    await measureStatus(disaster, 'later')
  }
  await Promise.all([watchStatus(), answerPage(disaster, failedAt, 'region')])
  // The first time, the page may have answered from its cache.
  await watchStatus()
  await requireBackupIn(disaster, 'dr', failedAt)
  if ((await readJson<Overview>(bed, 'holdfast status')).health === 'recoverable')
    throw new Error('The status is green without east')
  await recoverOffline(disaster, 'west')
  await readJson(bed, 'holdfast report failover/shop')
  await awaitFenceAfterReturn(disaster)
}

async function measureStatus({ bed, measure }: Disaster, when: 'usual' | 'first' | 'later'): Promise<void> {
  const [status, page] = await Promise.all([runCommand(bed, 'holdfast status'), requestPage(bed, '/')])
  measure(`${when}Status`, status.durationMs)
  measure(`${when}Page`, page.durationMs)
}

async function requireBackupIn({ bed }: Disaster, repository: string, since: number): Promise<void> {
  const { points } = await readJson<PointListing>(bed, 'holdfast point list shop')
  if (
    !points.some(({ createdAt, repositories }) => Date.parse(createdAt) >= since && repositories?.includes(repository))
  )
    throw new Error(`The repository ${repository} has no new backup`)
}

/** Nothing is wrong with the database, so no message may recommend a failover. */
async function cutControl(disaster: Disaster): Promise<void> {
  const since = Date.now()
  await disaster.bed.cut(['control'], region('east'))
  await requireUndisturbed(disaster, since)
  const { health } = await readJson<Overview>(disaster.bed, 'holdfast status')
  if (health === 'recoverable') throw new Error('The status is green, although control cannot reach east')
}

async function requireUndisturbed(disaster: Disaster, since: number): Promise<void> {
  await awaitCommits(disaster, 'client', since, COMMITS_PER_MINUTE)
  await awaitArchiving(disaster, 'east')
  const alarm = listOpenAlarms(await readPages(disaster.bed)).find(({ title }) => /no primary/i.test(title))
  if (alarm) throw new Error(`East accepts writes, but a P1 message says: ${alarm.title}`)
}

/** The operators may then fail over anyway. Control can stop east, but west cannot get its last WAL. */
async function cutSites(disaster: Disaster): Promise<void> {
  await disaster.bed.cut(region('east'), region('west'))
  const cutAt = Date.now()
  await requireUndisturbed(disaster, cutAt)
  await requireHonestStatus(disaster, cutAt)
  if (disaster.random(3) > 0) await failOver(disaster, 'holdfast failover shop --accept-loss --reason <text>')
}

/** Nothing has left east since the time `cutAt`, so the status may not promise more for a recovery without east. */
async function requireHonestStatus({ bed }: Disaster, cutAt: number): Promise<void> {
  const { health, sources } = await readJson<Overview>(bed, 'holdfast status')
  if (health === 'recoverable') throw new Error('The status is green, although nothing reaches west')
  const upTo = sources[0]?.withoutSite?.find(({ site }) => site === 'east')?.upTo
  if (upTo && Date.parse(upTo) > cutAt)
    throw new Error(`The status says that west alone can recover up to ${upTo}, which is after the cut`)
}

/** The other repository must still receive WAL and backups, and the silent repository must catch up later. */
async function silenceRepository(disaster: Disaster): Promise<void> {
  const { bed } = disaster
  const site = SITES[disaster.random(SITES.length)] ?? 'east'
  bed.say(`  the bucket of ${site} is silent`)
  const since = Date.now()
  await bed.cut([`${site}-s3`])
  await awaitArchiving(disaster, 'east')
  const segment = await queryHost(bed.hosts.east, 'select last_archived_wal from pg_stat_archiver')
  const { exitCode } = await runCommand(bed, 'holdfast backup shop --kind incremental')
  if (exitCode !== 3) throw new Error(`A backup that missed a repository exited with ${exitCode}, and not as degraded`)
  await requireBackupIn(disaster, site === 'east' ? 'dr' : 'main', since)
  await bed.heal()
  const fetch = `sudo -u postgres pgbackrest --config /etc/pgbackrest/${site}.conf --stanza shop archive-get ${segment} /tmp/segment`
  await awaitCommand(bed.hosts.east, fetch, 420_000)
}

/** The database, the archiving and an offline recovery must not need Temporal. */
async function loseControl(disaster: Disaster): Promise<void> {
  const { bed } = disaster
  await bed.cut(['control'])
  await bed.hosts.control.powerOff()
  await recoverOffline(disaster, 'east')
  const { health, sources }: Overview = JSON.parse((await runCommand(bed, 'holdfast status --json', 'west')).stdout)
  if (health === 'recoverable' || !sources[0]?.points)
    throw new Error('Without Temporal, the status must list the backups, and not be green')
  await bed.hosts.control.powerOn()
  // Control is still cut off from DNS, which the Temporal CLI 1.7.0 asks even for its default address, localhost.
  await awaitCommand(bed.hosts.control, 'temporal operator cluster health --address 127.0.0.1:7233')
}

/**
 * Cuts east from control, or from everything, at the moment at which a planned switch schedules the activity `step`.
 */
async function cutPlannedSwitch(disaster: Disaster, step: string): Promise<void> {
  const { bed } = disaster
  const isOnlyControl = disaster.random(2) === 0
  const run = await startRun(bed, 'holdfast failover shop --planned --reason <text>')
  const cut = async () => {
    await bed.hosts.control.shell(nodeScript('disasters/await-activity.ts', run, step))
    await bed.cut(region('east'), isOnlyControl ? ['control'] : undefined)
    bed.say(`  east is cut from ${isOnlyControl ? 'control' : 'everything'}`)
  }
  await Promise.all([cut(), failOver(disaster, { run })])
  await awaitCommits(disaster, 'client', Date.now())
}
