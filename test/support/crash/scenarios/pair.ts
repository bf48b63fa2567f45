/** Crash scenarios for a failover group: planned and unplanned failover, failback, standby rebuild and restore in place. */
import { rm } from 'node:fs/promises'
import type { RunCompletion } from '../../../../src/contract/updates-and-signals.ts'
import type { FailbackReport, FailoverReport, StandbyReport } from '../../../../src/contract/failover.ts'
import type { Config } from '../../../../src/config/schema.ts'
import { formatErrorChain } from '../../../../scripts/causes.ts'
import type { RestoreReport } from '../../../../src/contract/results.ts'
import { readEpoch } from '../../../../src/failover/epoch.ts'
import { freshId, type Prepared, type Scenario } from '../scenario.ts'
import type { Crashed, CrashStage, Lane, Start } from '../stage.ts'
import { ensurePoint, starting } from './points.ts'
import { KEPT, SHORT } from './stanza.ts'
import { foldersOf, highestEpoch, type Other, pairProblems, primariesOf, sitesOf } from '../world/pair.ts'

export interface PairLane {
  lane: Lane
  readiness: Scenario
  /** A planned failover from the current primary site. */
  failoverPlanned: Scenario
  /** An unplanned failover from the original primary site. */
  failover: Scenario
  failback: Scenario
  /** Rebuilds the standby after an unplanned failover. */
  rebuildStandby: Scenario
  /** Restores the current primary in place from its backup and archived WAL. */
  restoreInPlace: Scenario
}

const HOME = 'east'
const GROUP = 'shop'
const why = { reason: 'a crash round', requestedBy: 'crash' }

export async function openPair(stage: CrashStage): Promise<PairLane> {
  const { stack } = stage
  // Created up front, because the failover group's check needs a row in every scenario.
  await stack.pair.primary.query("create table kept (id bigserial primary key, note text unique); insert into kept (note) values ('first')")
  const lane = await stage.openLane('pair', (settings) => {
    const group = settings['failoverGroups'][GROUP] as Config['failoverGroups'][string]
    group.approvals = { count: 0, within: '30m' }
    group.checks = [{ sql: 'select count(*) > 0 from kept' }]
    const shop = { ...settings['sources'].shop, schedules: {}, verify: {} }
    settings['sources'] = { [KEPT]: { ...shop, retention: { keepLast: 1_000 } }, [SHORT]: { ...shop, retention: { keepLast: 1 } } }
  })
  const place: ScenarioContext = { stage, lane, folders: await foldersOf(stack) }
  return {
    lane,
    readiness: readiness(place),
    failoverPlanned: failoverPlanned(place),
    failover: failover(place),
    failback: failback(place),
    rebuildStandby: rebuildStandby(place),
    restoreInPlace: restoreInPlace(place),
  }
}

interface ScenarioContext {
  stage: CrashStage
  lane: Lane
  folders: Record<string, string[]>
}

const switchOver = (lane: Lane, type: string, input: object): Start => starting(lane, type, { group: GROUP, ...why, ...input })

/** Crash scenario for the readiness check, which must not change the failover group. */
const readiness = (place: ScenarioContext): Scenario => ({
  name: 'evaluateReadiness',
  lane: place.lane,
  async prepare() {
    const { stack } = place.stage
    const now = await ensureStreaming(place)
    const epoch = await highestEpoch(stack)
    return {
      start: starting(place.lane, 'evaluateReadiness', { group: GROUP }),
      async compare({ outcome }) {
        const ready = 'value' in outcome && (outcome.value as { ready: boolean }).ready
        const [primaries, after] = [(await primariesOf(stack)).join(' and '), await highestEpoch(stack)]
        return [
          ...(ready ? [] : ['the failover group was reported as not ready']),
          ...(primaries === now && after === epoch ? [] : [`the primary is ${primaries} at epoch ${after}; expected ${now} at ${epoch}`]),
        ]
      },
    }
  },
})

const failoverPlanned = (place: ScenarioContext): Scenario => ({
  name: 'failover planned',
  lane: place.lane,
  async prepare() {
    const from = await ensureStreaming(place)
    return switching(place, switchOver(place.lane, 'failover', { mode: 'planned' }), { from, other: 'streaming' })
  },
})

const failover = (place: ScenarioContext): Scenario => ({
  name: 'failover',
  lane: place.lane,
  async prepare() {
    if ((await ensureStreaming(place)) !== HOME) await runWithoutCrash(place, 'failover', { mode: 'planned' })
    return switching(place, switchOver(place.lane, 'failover', { mode: 'unplanned', acceptLoss: true }), { from: HOME, other: 'fenced' })
  },
})

const failback = (place: ScenarioContext): Scenario => ({
  name: 'failback',
  lane: place.lane,
  async prepare() {
    const from = await primary(place)
    if (from === HOME) await runWithoutCrash(place, 'failover', { mode: 'unplanned', acceptLoss: true })
    return switching(place, switchOver(place.lane, 'failback', {}), { from: other(place, HOME), other: 'streaming' })
  },
})

const rebuildStandby = (place: ScenarioContext): Scenario => ({
  name: 'rebuildStandby',
  lane: place.lane,
  async prepare() {
    const { stage, lane, folders } = place
    await ensureStreaming(place)
    await runWithoutCrash(place, 'failover', { mode: 'unplanned', acceptLoss: true })
    const [now, before] = [await primary(place), await highestEpoch(stage.stack)]
    const own = await readEpoch(site(stage, now).config)
    const row = freshId('row')
    await site(stage, now).query(`insert into kept (note) values ('${row}')`)
    return {
      start: starting(lane, 'rebuildStandby', { group: GROUP, requestedBy: why.requestedBy }),
      async compare({ outcome }) {
        if ('error' in outcome) return []
        const { outcome: end } = outcome.value as StandbyReport & RunCompletion
        const epoch = { [now]: own, [other(place, now)]: before + 1 }
        const told = end === 'success' ? [] : [`the outcome is ${end}`]
        return [...told, ...(await pairProblems(stage.stack, { primary: now, other: 'streaming', epoch, folders, row }))]
      },
    }
  },
})

const restoreInPlace = (place: ScenarioContext): Scenario => ({
  name: 'restore in-place physical',
  lane: place.lane,
  async prepare() {
    const { stage, lane, folders } = place
    const now = await ensureStreaming(place)
    const id = await ensurePoint({ lane, source: KEPT, problems: async () => [] })
    const [before, own] = [await highestEpoch(stage.stack), await readEpoch(site(stage, now).config)]
    const row = freshId('row')
    await site(stage, now).query(`insert into kept (note) values ('${row}')`)
    await runWithoutCrash(place, 'walSwitch', { source: KEPT })
    const [control] = await site(stage, now).query('select system_identifier::text as id from pg_control_system()')
    const { host, dataDir } = site(stage, now).config
    const confirm = `${host}:${dataDir}:${control?.['id']}`
    const input = {
      source: KEPT,
      recoveryPoint: id,
      requestedBy: why.requestedBy,
      target: 'in-place',
      confirm,
      safetyBackup: false,
      to: 'latest',
    }
    return {
      start: starting(lane, 'restore', input),
      async compare({ outcome }) {
        if ('error' in outcome) return []
        const { outcome: end, warnings = [], keptAs } = outcome.value as RestoreReport & RunCompletion
        const told = end === 'success' ? [] : [`the outcome is ${end}: ${warnings.join('; ')}`]
        if (keptAs !== undefined) await rm(keptAs, { recursive: true })
        const left = keptAs === undefined ? ['the replaced data directory was not kept'] : []
        // The standby is fenced twice: for the restore and for its rebuild.
        const epoch = { [now]: own, [other(place, now)]: before + 2 }
        return [...told, ...left, ...(await pairProblems(stage.stack, { primary: now, other: 'streaming', epoch, folders, row }))]
      },
    }
  },
})

/**
 * Prepares a failover or failback scenario. Inserts a row on the current primary, and returns a check that the roles were switched and the
 * row survived.
 */
async function switching(
  { stage, folders }: ScenarioContext,
  start: Start,
  { from, other: state }: { from: string; other: Other },
): Promise<Prepared> {
  const { stack } = stage
  const row = freshId('row')
  await site(stage, from).query(`insert into kept (note) values ('${row}')`)
  const before = await highestEpoch(stack)
  return {
    start,
    async compare({ outcome }) {
      const to = sitesOf(stack).find(({ name }) => name !== from)?.name ?? ''
      if ('error' in outcome) return [`after the failure ${(await primariesOf(stack)).join(' and ') || 'no site'} accepts writes`]
      const report = outcome.value as (FailoverReport | FailbackReport) & RunCompletion
      const epoch = 'switch' in report ? report.switch.epoch : report.epoch
      const told = [
        ...(report.outcome === 'success' ? [] : [`the outcome is ${report.outcome}: ${report.guaranteesLost.join('; ')}`]),
        ...(epoch > before ? [] : [`the epoch ${epoch} is not above ${before}`]),
      ]
      return [...told, ...(await pairProblems(stack, { primary: to, other: state, epoch, folders, row }))]
    },
  }
}

const site = ({ stack }: CrashStage, name: string) => {
  const found = sitesOf(stack).find((one) => one.name === name)
  if (!found) throw new Error(`no site ${name}`)
  return found
}
const other = ({ stage }: ScenarioContext, name: string) => sitesOf(stage.stack).find((one) => one.name !== name)?.name ?? ''

async function primary({ stage }: ScenarioContext): Promise<string> {
  const primaries = await primariesOf(stage.stack)
  if (primaries.length === 1 && primaries[0]) return primaries[0]
  throw new Error(`expected exactly one primary, but ${primaries.join(' and ') || 'no site'} accepts writes`)
}

/** Runs a failback unless the standby is streaming. Returns the name of the primary site. */
async function ensureStreaming(place: ScenarioContext): Promise<string> {
  const now = await primary(place)
  const streaming = await site(place.stage, now).query("select 1 from pg_stat_replication where state = 'streaming'")
  if (streaming.length > 0) return now
  await runWithoutCrash(place, 'failback', {})
  return primary(place)
}

async function runWithoutCrash({ lane }: ScenarioContext, type: string, input: object): Promise<Crashed> {
  const ran = await lane.calm('source' in input ? starting(lane, type, input) : switchOver(lane, type, input))
  if ('error' in ran.outcome) throw new Error(`Cannot prepare the failover group: ${type} failed: ${formatErrorChain(ran.outcome.error)}`)
  return ran
}
