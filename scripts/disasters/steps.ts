/**
 * The steps that several disaster scenarios share: waiting for writes, failing over, recovering offline, and returning
 * to normal.
 */
import type { FailbackReport, FailoverPlan, StandbyReport, SwitchReport } from '../../src/contract/failover.ts'
import { becomesTrue, until } from '../../src/util/concurrency/wait.ts'
import type { Random } from '../rounds/random.ts'
import { type Commit, findMissing, readCommits, type ScenarioRecord } from './guarantees.ts'
import type { MeasurementName } from './measurements.ts'
import { awaitFailoverPage, completeRun, listOpenAlarms, readJson, readPages, runCommand } from './operator.ts'
import { awaitCommand, queryHost, readBlock, type SiteName, type TestBed } from './setup.ts'

/** The context of one scenario. */
export interface Disaster {
  bed: TestBed
  record: ScenarioRecord
  random: Random
  measure(name: MeasurementName, milliseconds: number): void
}

/**
 * Returns the database hosts and the bucket of a region. A cut of only these leaves control as if it were in a third
 * place.
 */
export const region = (site: SiteName) => [site, `${site}-2`, `${site}-s3`] as const

/**
 * Waits until a writer has `count` acknowledged commits since the time `since`, and returns the first. A writer commits
 * ten rows a second.
 */
export function awaitCommits({ bed }: Disaster, writer: Commit['writer'], since: number, count = 1): Promise<Commit> {
  const find = async () => {
    const commits = (await readCommits(bed, since)).filter((commit) => commit.writer === writer)
    return commits.length >= count && commits[0]
  }
  return until(find, { timeoutMs: 300_000, everyMs: 500, label: `${count} commits of the writer in ${writer}` })
}

/** Attends a failover to its end, and records its report. */
export async function failOver({ bed, record }: Disaster, command: string | { run: string }): Promise<void> {
  const { result, attestedAt } = await completeRun<SwitchReport>(bed, command)
  record.switches.push(result)
  record.attestedAt ??= attestedAt
}

/** Waits for the P1 message about a failure at the time `failedAt`, runs its command, and measures the recovery. */
export async function answerPage(disaster: Disaster, failedAt: number, kind: 'crash' | 'region'): Promise<void> {
  const { command, title, receivedAt } = await awaitFailoverPage(disaster.bed, failedAt)
  disaster.bed.say(`  P1: ${title}`)
  disaster.measure('page', receivedAt - failedAt)
  const requestedAt = Date.now()
  await failOver(disaster, command)
  const { at } = await awaitCommits(disaster, 'west', failedAt)
  disaster.measure(`${kind}Recovery`, at - failedAt)
  disaster.measure(`${kind}Failover`, at - requestedAt)
  await awaitCommits(disaster, 'client', at)
}

/** Heals the network, waits until the server of east has stopped, and measures how long it still accepted writes. */
export async function awaitFenceAfterReturn({ bed, measure }: Disaster): Promise<void> {
  const returnedAt = Date.now()
  await bed.heal()
  for (const host of [bed.hosts.east, bed.hosts['east-2']]) await awaitCommand(host, '! pgrep -x postgres')
  const lastWrite = (await readCommits(bed, returnedAt)).findLast(({ writer }) => writer === 'east')
  measure('fence', (lastWrite?.at ?? returnedAt) - returnedAt)
}

/** Completes the current WAL segment of a primary, and waits until PostgreSQL counts it as archived. */
export async function awaitArchiving({ bed }: Disaster, primary: SiteName): Promise<void> {
  const host = await bed.findServer(primary)
  const segment = await queryHost(host, 'select pg_walfile_name(pg_switch_wal())')
  const isArchived = async () =>
    (await queryHost(host, `select count(*) from pg_ls_archive_statusdir() where name = '${segment}.ready'`)) === '0'
  // The status file exists as soon as the switch has returned.
  await until(isArchived, { timeoutMs: 120_000, everyMs: 1_000, label: `${primary} to archive ${segment}` })
}

/**
 * Recovers a recent moment on west with the command of the guide, without Temporal, and compares the result with the
 * writers' logs.
 */
export async function recoverOffline(disaster: Disaster, primary: SiteName): Promise<void> {
  const { bed, record } = disaster
  const target = Date.now()
  await awaitCommits(disaster, primary, target + 1_000, 20)
  await awaitArchiving(disaster, primary)
  const restore = readBlock('--offline').replace(/--time \S+/, `--time ${new Date(target).toISOString()}`)
  const { next } = await readJson<{ next: string[] }>(bed, restore.trim(), 'west')
  const [start = '', psql] = next.filter((line) => !line.startsWith('#'))
  const { west } = bed.hosts
  await west.shell(start)
  await awaitCommand(west, `${psql} -XAtc 'select not pg_is_in_recovery() or pg_is_wal_replay_paused()' | grep -qx t`)
  const { stdout: ids } = await west.shell(`${psql} -d shop -XAtc 'select id from writes'`)
  await west.shell(`${start.replace(/start$/, 'stop')}; rm -r ${/--into (\S+)/.exec(restore)?.[1]}`)

  const commits = (await readCommits(bed, record.startedAt)).filter(({ writer }) => writer === primary)
  const missing = findMissing(commits, ids)
  // A writer logs a commit shortly after it happened, so the first commit that is logged after the target can be on
  // either side of it.
  const later = commits.filter(({ at }) => at > target + 1).slice(1)
  if (missing.some(({ at }) => at < target) || later.some((commit) => !missing.includes(commit)))
    throw new Error(
      `The offline recovery to ${new Date(target).toISOString()} does not have exactly the commits up to that time`,
    )
  bed.say('  west alone recovered the requested moment, without Temporal')
}

/**
 * Heals the network, and returns to the arrangement of the guide: east is the primary, the group is ready, no P1
 * incident is open, and the audit log is complete.
 */
export async function returnToNormal(disaster: Disaster): Promise<void> {
  const { bed, record } = disaster
  await bed.heal()
  const isPrimary = async (site: SiteName) =>
    (await queryHost(await bed.findServer(site), 'select pg_is_in_recovery()').catch(() => '')) === 'f'
  if (await isPrimary('west')) {
    await until(async () => !(await isPrimary('east')), {
      timeoutMs: 180_000,
      everyMs: 1_000,
      label: 'the fence of east',
    })
    const { result } = await completeRun<FailbackReport>(bed, 'holdfast failback shop --reason <text>')
    record.switches.push(result.switch)
    record.exports.push(result.lostWrites)
  }
  const isReady = async () => (await runCommand(bed, 'holdfast standby check shop')).exitCode === 0
  if (!(await becomesTrue(isReady, { timeoutMs: 120_000, everyMs: 5_000, label: 'a ready group' }))) {
    const { checks } = await readJson<FailoverPlan>(bed, 'holdfast standby check shop')
    const problems = checks.flatMap(({ ok, name, detail }) => (ok ? [] : `${name}: ${detail}`)).join('; ')
    if (!problems.includes('holdfast standby rebuild')) throw new Error(`The group is not ready again: ${problems}`)
    record.exports.push((await completeRun<StandbyReport>(bed, 'holdfast standby rebuild shop')).result.lostWrites)
  }
  await awaitCommits(disaster, 'east', Date.now())
  await awaitCommits(disaster, 'client', Date.now())
  await awaitAlarms(disaster, 'all P1 incidents to be resolved', (titles) => titles.length === 0)
  await awaitCommand(bed.hosts[bed.operatorHost], 'holdfast audit verify || { sleep 4; false; }')
}

/** Waits until `isExpected` accepts the titles of the open P1 incidents. */
export async function awaitAlarms(
  { bed }: Disaster,
  label: string,
  isExpected: (titles: string[]) => boolean,
): Promise<void> {
  const listTitles = async () => listOpenAlarms(await readPages(bed)).map(({ title }) => title)
  if (await becomesTrue(async () => isExpected(await listTitles()), { timeoutMs: 240_000, everyMs: 1_000, label }))
    return
  throw new Error(`Waited in vain for ${label}. Open P1 incidents: ${(await listTitles()).join('; ') || 'none'}`)
}
