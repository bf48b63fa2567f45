/**
 * Crash scenarios for a failover group: planned and unplanned failover, failback, standby rebuild and restore in place.
 */
import { rm } from 'node:fs/promises'
import type { RunCompletion } from '../../../../src/contract/updates-and-signals.ts'
import type { FailbackReport, FailoverReport, StandbyReport } from '../../../../src/contract/failover.ts'
import type { Config } from '../../../../src/config/schema.ts'
import { formatErrorChain } from '../../../../scripts/error-chain.ts'
import type { RestoreReport } from '../../../../src/contract/results.ts'
import { readEpoch } from '../../../../src/failover/epoch.ts'
import { uniqueId, type PreparedScenario, type Scenario } from '../scenario.ts'
import type { RoundResult, CrashStage, Lane, StartWorkflow } from '../stage.ts'
import { ensurePoint, workflowStarter } from './common.ts'
import { KEEP_ALL_SOURCE, KEEP_LAST_SOURCE } from './postgres-physical.ts'
import {
  listSiteFolders,
  highestEpoch,
  type OtherSiteState,
  failoverGroupProblems,
  findPrimaries,
  listSites,
} from '../checks/failover-group.ts'
import { formatWarning } from '../../../../src/core/warnings.ts'

export interface FailoverLane {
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
const REQUEST = { reason: 'a crash round', requestedBy: 'crash' }

export async function openFailoverLane(stage: CrashStage): Promise<FailoverLane> {
  const { stack } = stage
  // Created up front, because the failover group's check needs a row in every scenario.
  await stack.pair.primary.query(
    "create table kept (id bigserial primary key, note text unique); insert into kept (note) values ('first')",
  )
  const lane = await stage.openLane('failover', (settings) => {
    const group = settings['failoverGroups'][GROUP] as Config['failoverGroups'][string]
    group.approvals = { count: 0, within: '30m' }
    group.checks = [{ sql: 'select count(*) > 0 from kept' }]
    const shop = { ...settings['sources'].shop, schedules: {}, verify: {} }
    settings['sources'] = {
      [KEEP_ALL_SOURCE]: { ...shop, retention: { keepLast: 1_000 } },
      // Otherwise, the recovery window would keep the oldest backup.
      [KEEP_LAST_SOURCE]: { ...shop, retention: { keepLast: 1 }, pitrWindow: '1s' },
    }
  })
  const context: ScenarioContext = { stage, lane, folders: await listSiteFolders(stack) }
  return {
    lane,
    readiness: readiness(context),
    failoverPlanned: failoverPlanned(context),
    failover: failover(context),
    failback: failback(context),
    rebuildStandby: rebuildStandby(context),
    restoreInPlace: restoreInPlace(context),
  }
}

interface ScenarioContext {
  stage: CrashStage
  lane: Lane
  folders: Record<string, string[]>
}

const switchOver = (lane: Lane, type: string, input: object): StartWorkflow =>
  workflowStarter(lane, type, { group: GROUP, ...REQUEST, ...input })

/** Crash scenario for the readiness check, which must not change the failover group. */
const readiness = (context: ScenarioContext): Scenario => ({
  name: 'evaluateReadiness',
  lane: context.lane,
  async prepare() {
    const { stack } = context.stage
    const currentPrimary = await ensureStreaming(context)
    const epoch = await highestEpoch(stack)
    return {
      start: workflowStarter(context.lane, 'evaluateReadiness', { group: GROUP }),
      async compare({ outcome }) {
        const ready = 'value' in outcome && (outcome.value as { ready: boolean }).ready
        const [primaries, after] = [(await findPrimaries(stack)).join(' and '), await highestEpoch(stack)]
        return [
          ...(ready ? [] : ['the failover group was reported as not ready']),
          ...(primaries === currentPrimary && after === epoch
            ? []
            : [`the primary is ${primaries} at epoch ${after}; expected ${currentPrimary} at ${epoch}`]),
        ]
      },
    }
  },
})

const failoverPlanned = (context: ScenarioContext): Scenario => ({
  name: 'failover planned',
  lane: context.lane,
  async prepare() {
    const from = await ensureStreaming(context)
    return prepareRoleSwitch(context, switchOver(context.lane, 'failover', { mode: 'planned' }), {
      from,
      other: 'streaming',
    })
  },
})

const failover = (context: ScenarioContext): Scenario => ({
  name: 'failover',
  lane: context.lane,
  async prepare() {
    if ((await ensureStreaming(context)) !== HOME) await runWithoutCrash(context, 'failover', { mode: 'planned' })
    return prepareRoleSwitch(context, switchOver(context.lane, 'failover', { mode: 'unplanned', acceptLoss: true }), {
      from: HOME,
      other: 'fenced',
    })
  },
})

const failback = (context: ScenarioContext): Scenario => ({
  name: 'failback',
  lane: context.lane,
  async prepare() {
    const from = await primary(context)
    if (from === HOME) await runWithoutCrash(context, 'failover', { mode: 'unplanned', acceptLoss: true })
    return prepareRoleSwitch(context, switchOver(context.lane, 'failback', {}), {
      from: other(context, HOME),
      other: 'streaming',
    })
  },
})

const rebuildStandby = (context: ScenarioContext): Scenario => ({
  name: 'rebuildStandby',
  lane: context.lane,
  async prepare() {
    const { stage, lane, folders } = context
    await ensureStreaming(context)
    await runWithoutCrash(context, 'failover', { mode: 'unplanned', acceptLoss: true })
    const [currentPrimary, before] = [await primary(context), await highestEpoch(stage.stack)]
    const primaryEpoch = await readEpoch(site(stage, currentPrimary).config)
    const row = uniqueId('row')
    await site(stage, currentPrimary).query(`insert into kept (note) values ('${row}')`)
    return {
      start: workflowStarter(lane, 'rebuildStandby', { group: GROUP, requestedBy: REQUEST.requestedBy }),
      async compare({ outcome }) {
        if ('error' in outcome) return []
        const { outcome: end } = outcome.value as StandbyReport & RunCompletion
        const epoch = { [currentPrimary]: primaryEpoch, [other(context, currentPrimary)]: before + 1 }
        const reportProblems = end === 'success' ? [] : [`the outcome is ${end}`]
        return [
          ...reportProblems,
          ...(await failoverGroupProblems(stage.stack, {
            primary: currentPrimary,
            other: 'streaming',
            epoch,
            folders,
            row,
          })),
        ]
      },
    }
  },
})

const restoreInPlace = (context: ScenarioContext): Scenario => ({
  name: 'restore in-place physical',
  lane: context.lane,
  async prepare() {
    const { stage, lane, folders } = context
    const currentPrimary = await ensureStreaming(context)
    const id = await ensurePoint({ lane, source: KEEP_ALL_SOURCE, problems: async () => [] })
    const [before, primaryEpoch] = [
      await highestEpoch(stage.stack),
      await readEpoch(site(stage, currentPrimary).config),
    ]
    const row = uniqueId('row')
    await site(stage, currentPrimary).query(`insert into kept (note) values ('${row}')`)
    await runWithoutCrash(context, 'walSwitch', { source: KEEP_ALL_SOURCE })
    const [control] = await site(stage, currentPrimary).query(
      'select system_identifier::text as id from pg_control_system()',
    )
    const { host, dataDir } = site(stage, currentPrimary).config
    const confirm = `${host}:${dataDir}:${control?.['id']}`
    const input = {
      source: KEEP_ALL_SOURCE,
      recoveryPoint: id,
      requestedBy: REQUEST.requestedBy,
      inPlace: true,
      confirm,
      safetyBackup: false,
      target: { endOfLog: true },
    }
    return {
      start: workflowStarter(lane, 'restore', input),
      async compare({ outcome }) {
        if ('error' in outcome) return []
        const { outcome: end, warnings = [], keptAs } = outcome.value as RestoreReport & RunCompletion
        const reportProblems =
          end === 'success' ? [] : [`the outcome is ${end}: ${warnings.map(formatWarning).join('; ')}`]
        if (keptAs !== undefined) await rm(keptAs, { recursive: true })
        const keptDataProblems = keptAs === undefined ? ['the replaced data directory was not kept'] : []
        // The standby is fenced twice: for the restore and for its rebuild.
        const epoch = { [currentPrimary]: primaryEpoch, [other(context, currentPrimary)]: before + 2 }
        return [
          ...reportProblems,
          ...keptDataProblems,
          ...(await failoverGroupProblems(stage.stack, {
            primary: currentPrimary,
            other: 'streaming',
            epoch,
            folders,
            row,
          })),
        ]
      },
    }
  },
})

/**
 * Prepares a failover or failback scenario. Inserts a row on the current primary, and returns a check that the roles
 * were switched and the row survived.
 */
async function prepareRoleSwitch(
  { stage, folders }: ScenarioContext,
  start: StartWorkflow,
  { from, other: state }: { from: string; other: OtherSiteState },
): Promise<PreparedScenario> {
  const { stack } = stage
  const row = uniqueId('row')
  await site(stage, from).query(`insert into kept (note) values ('${row}')`)
  const before = await highestEpoch(stack)
  return {
    start,
    async compare({ outcome }) {
      const to = listSites(stack).find(({ name }) => name !== from)?.name ?? ''
      if ('error' in outcome)
        return [`after the failure ${(await findPrimaries(stack)).join(' and ') || 'no site'} accepts writes`]
      const report = outcome.value as (FailoverReport | FailbackReport) & RunCompletion
      const epoch = 'switch' in report ? report.switch.epoch : report.epoch
      const reportProblems = [
        ...(report.outcome === 'success'
          ? []
          : [`the outcome is ${report.outcome}: ${report.guaranteesLost.join('; ')}`]),
        ...(epoch > before ? [] : [`the epoch ${epoch} is not above ${before}`]),
      ]
      return [
        ...reportProblems,
        ...(await failoverGroupProblems(stack, { primary: to, other: state, epoch, folders, row })),
      ]
    },
  }
}

const site = ({ stack }: CrashStage, name: string) => {
  const found = listSites(stack).find((candidate) => candidate.name === name)
  if (!found) throw new Error(`no site ${name}`)
  return found
}
const other = ({ stage }: ScenarioContext, name: string) =>
  listSites(stage.stack).find((candidate) => candidate.name !== name)?.name ?? ''

async function primary({ stage }: ScenarioContext): Promise<string> {
  const primaries = await findPrimaries(stage.stack)
  if (primaries.length === 1 && primaries[0]) return primaries[0]
  throw new Error(`expected exactly one primary, but ${primaries.join(' and ') || 'no site'} accepts writes`)
}

/** Runs a failback unless the standby is streaming. Returns the name of the primary site. */
async function ensureStreaming(context: ScenarioContext): Promise<string> {
  const currentPrimary = await primary(context)
  const streaming = await site(context.stage, currentPrimary).query(
    "select 1 from pg_stat_replication where state = 'streaming'",
  )
  if (streaming.length > 0) return currentPrimary
  await runWithoutCrash(context, 'failback', {})
  return primary(context)
}

async function runWithoutCrash({ lane }: ScenarioContext, type: string, input: object): Promise<RoundResult> {
  const ran = await lane.runWithoutCrash(
    'source' in input ? workflowStarter(lane, type, input) : switchOver(lane, type, input),
  )
  if ('error' in ran.outcome)
    throw new Error(`Cannot prepare the failover group: ${type} failed: ${formatErrorChain(ran.outcome.error)}`)
  return ran
}
