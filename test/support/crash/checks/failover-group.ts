/**
 * Checks a failover group after a role switch: one site is primary, the other is streaming or fenced, and DNS points to
 * the primary.
 */
import { readdir } from 'node:fs/promises'
import type { PairSite } from '../../../../scripts/toolbox/pair.ts'
import { RECORD } from '../../../../scripts/quickstart/names.ts'
import type { Stack } from '../../../../scripts/quickstart/stack.ts'
import { processesIn } from '../../../../src/util/process/find-processes.ts'
import { isStartBlocked } from '../../../../src/failover/control-data.ts'
import { readEpoch } from '../../../../src/failover/epoch.ts'
import { listPromotionIntents } from '../../../../src/failover/promotion-records.ts'
import { resolveCurrentAddress } from '../../../../scripts/toolbox/dns.ts'
import { until } from '../../../../src/util/concurrency/wait.ts'
import { ifMissing } from '../../../../src/util/filesystem/missing-files.ts'
import { siteOf } from '../../sites.ts'
import { serverProblems } from './source.ts'

export type OtherSiteState = 'streaming' | 'fenced'

export const listSites = ({ pair }: Stack): PairSite[] => [pair.primary, pair.standby]

/** Returns the names of the sites that currently accept writes. */
export async function findPrimaries(stack: Stack): Promise<string[]> {
  const results = listSites(stack).map(async (site) => {
    const rows = await site.query('select pg_is_in_recovery() as standby').catch(() => [])
    return rows[0]?.['standby'] === false ? [site.name] : []
  })
  return (await Promise.all(results)).flat()
}

export async function highestEpoch(stack: Stack): Promise<number> {
  return Math.max(...(await Promise.all(listSites(stack).map(({ config }) => readEpoch(config)))))
}

/** Lists the entries next to each site's data directory, to detect leftovers of a rebuild. */
export async function listSiteFolders(stack: Stack): Promise<Record<string, string[]>> {
  return Object.fromEntries(
    await Promise.all(listSites(stack).map(async ({ name, dir }) => [name, (await readdir(dir)).sort()] as const)),
  )
}

export interface ExpectedGroupState {
  primary: string
  other: OtherSiteState
  /** The expected epoch (a counter that each fencing increases): one value for both sites, or a value per site name. */
  epoch: number | Readonly<Record<string, number>>
  folders: Record<string, string[]>
  /** The `note` value of a test row that was inserted before the run and must exist exactly once on the primary. */
  row: string
}

export async function failoverGroupProblems(stack: Stack, expected: ExpectedGroupState): Promise<string[]> {
  const [primary, other] = listSites(stack).sort(({ name }) => (name === expected.primary ? -1 : 1)) as [
    PairSite,
    PairSite,
  ]
  const primaries = await findPrimaries(stack)
  if (primaries.join() !== expected.primary)
    return [`${primaries.join(' and ') || 'no site'} accepts writes instead of ${expected.primary}`]
  const address = await resolveCurrentAddress(RECORD, stack.dns.server)
  const rows = await primary.query(`select count(*)::int as found from kept where note = '${expected.row}'`)
  const folders = await listSiteFolders(stack)
  return [
    ...(address === primary.config.address ? [] : [`${RECORD} is ${address} instead of ${primary.config.address}`]),
    ...(rows[0]?.['found'] === 1 ? [] : [`the row "${expected.row}" exists ${rows[0]?.['found']} times`]),
    ...(await epochProblems(stack, expected)),
    ...(await intentProblems(stack, expected)),
    ...Object.entries(expected.folders).flatMap(([site, before]) => unexpected(site, before, folders[site] ?? [])),
    ...(expected.other === 'fenced'
      ? await fencedProblems(stack, other)
      : await streamingProblems(stack, primary, other)),
    ...(await serverProblems(primary, { slots: [stack.pair.slot] })).map((problem) => `${primary.name}: ${problem}`),
  ]
}

async function epochProblems(stack: Stack, { primary, other, epoch }: ExpectedGroupState): Promise<string[]> {
  const epochs = await Promise.all(
    listSites(stack).map(async ({ name, config }) => ({ name, at: await readEpoch(config) })),
  )
  return epochs.flatMap(({ name, at }) => {
    const expected = expectedEpoch(epoch, name)
    return at === expected
      ? []
      : [`${name} (${name === primary ? 'primary' : other}) is at epoch ${at} instead of ${expected}`]
  })
}

const expectedEpoch = (epoch: ExpectedGroupState['epoch'], site: string): number | undefined =>
  typeof epoch === 'number' ? epoch : epoch[site]

/**
 * Finds leftover intent files, which a site writes before it is promoted. Only the current primary may keep one, for
 * its current epoch.
 */
async function intentProblems(stack: Stack, { primary, epoch }: ExpectedGroupState): Promise<string[]> {
  const found = listSites(stack).map(async (site) => {
    const own = site.name === primary ? `promote-${expectedEpoch(epoch, primary)}.json` : ''
    // A site that was never fenced or promoted has no folder for these files.
    const intents = await listPromotionIntents(siteOf(stack.pair, site)).catch(ifMissing([]))
    return intents.filter((name) => name !== own).map((name) => `${name} on ${site.name}`)
  })
  return (await Promise.all(found)).flat()
}

function unexpected(site: string, before: string[], now: string[]): string[] {
  const known = new Set([...before, 'data.holdfast'])
  return [
    ...now.filter((name) => !known.has(name)).map((name) => `${name} in the folder of ${site}`),
    ...before.filter((name) => !now.includes(name)).map((name) => `no ${name} in the folder of ${site}`),
  ]
}

/** Checks that no process runs on the fenced site and that it cannot be started. */
async function fencedProblems(stack: Stack, site: PairSite): Promise<string[]> {
  const started = await site.supervise('start').catch((error: Error) => ({ exitCode: 1, message: error.message }))
  const running = await processesIn(site.config.dataDir)
  return [
    ...(started.exitCode === 0 ? [`the fenced ${site.name} could be started`] : []),
    ...running.map(({ pid, name }) => `process ${pid} ${name} on the fenced ${site.name}`),
    ...((await isStartBlocked(siteOf(stack.pair, site))) ? [] : [`${site.name} can still start`]),
  ]
}

async function streamingProblems(stack: Stack, primary: PairSite, standby: PairSite): Promise<string[]> {
  const streams = async () => {
    const rows = await primary.query(
      `select 1 from pg_replication_slots s join pg_stat_replication r on r.pid = s.active_pid
       where s.slot_name = '${stack.pair.slot}' and r.state = 'streaming'`,
    )
    return rows.length === 1
  }
  const streaming = await until(streams, { timeoutMs: 60_000, everyMs: 200, label: `${standby.name} to stream` }).catch(
    () => false,
  )
  const own = (await serverProblems(standby)).map((problem) => `${standby.name}: ${problem}`)
  return streaming ? own : [`${standby.name} does not stream from ${primary.name} through ${stack.pair.slot}`, ...own]
}
