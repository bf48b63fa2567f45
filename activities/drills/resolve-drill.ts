/** Resolves the request for a drill against the configuration. */
import { z } from 'zod'
import { getDrillSubject, hashDrillPlan } from '../../src/config/drill-plan.ts'
import { classifyDrillSubject, getConfigEntry, getDrillConfig } from '../../src/config/lookup.ts'
import { canAnnounceDrills, type Config, type DrillConfig, drillSchema } from '../../src/config/schema.ts'
import { getTakeoverRunId } from '../../src/contract/drills.ts'
import type { ParsedInput } from '../../src/contract/inputs.ts'
import { errors } from '../../src/core/errors.ts'
import { parseDurationMs } from '../../src/core/format.ts'
import { findNextDueTime, parseCalendar } from '../../src/core/time/schedule-calendar.ts'
import { listRecoveryRecords, readAuditRecords } from '../../src/monitoring/status/audit-records.ts'
import { isRunOpen } from '../../src/temporal/runs/control.ts'
import type { Services } from '../runtime/services.ts'
import { createRestoreDrillActivities } from './plan-restore-drill.ts'
import { describeCoverage, requireTestableScenario, type ScenarioCoverage } from './scenario-coverage.ts'

/** Workflows import this type from here, because they may not import the configuration. */
export type { DrillConfig }

/** The name of a configured drill, or the scope, subject and settings of a drill without an entry. */
export type DrillSelection = Omit<ParsedInput<'drill'>, 'requestedBy' | 'reason' | 'dueAt'>

/** A drill with the configuration that its workflow needs. */
export interface ResolvedDrill extends ScenarioCoverage {
  settings: DrillConfig
  subject: string
  /** The hash of the configuration that the drill tests. */
  planHash: string
  /** The channels for its notice and questions. */
  channels: string[]
  pageUrl?: string
  /** The questions of a tabletop exercise, each with the channels of its recipients. */
  questions: { ask: string; to: string[]; channels: string[] }[]
}

/** How much earlier than its notice a schedule may start a drill: a leap day and a clock change. */
const MAX_EARLY_START_MS = 26 * 3_600_000

/** Creates the activities of the workflow `drill`. */
export function createDrillActivities(services: Services) {
  const { config } = services
  return {
    ...createRestoreDrillActivities(services),

    /**
     * Looks up a drill in the configuration.
     *
     * @throws NOT_FOUND if the drill, its subject or its scenario is not configured.
     * @throws INPUT_INVALID if a setting does not apply to the scope.
     */
    async resolveDrill({ drill: name, ...request }: DrillSelection): Promise<ResolvedDrill> {
      const settings = name === undefined ? buildSettings(config, request) : getDrillConfig(config, name)
      const { channels: all, pageUrl } = config.notifications
      const channels =
        settings.channels ?? Object.entries(all).flatMap(([key, channel]) => (canAnnounceDrills(channel) ? key : []))
      const scenario = settings.scope === 'tabletop' ? config.scenarios[settings.scenario] : undefined
      const questions = (scenario?.questions ?? []).map(({ ask, to }) => ({
        ask,
        to,
        channels: to.flatMap((person) => scenario?.people?.[person] ?? []),
      }))
      const planHash = hashDrillPlan(config, settings)
      return {
        settings,
        subject: getDrillSubject(settings),
        planHash,
        channels,
        pageUrl,
        questions,
        ...describeCoverage(config, settings),
      }
    },

    /** See {@link requireTestableScenario}. */
    checkScenario: async (drill: DrillConfig) => requireTestableScenario(config, drill),

    /**
     * Returns the due time of the drill that a schedule started at `scheduledAt`. `isTakenOver` is true if a person has
     * already postponed or cancelled that drill, which started another run for it.
     */
    async findDueDrill({
      drill,
      scheduledAt,
    }: {
      drill: string
      scheduledAt: string
    }): Promise<{ dueAt: string; isTakenOver: boolean }> {
      const dueAt = new Date(computeDueTime(getDrillConfig(config, drill), Date.parse(scheduledAt))).toISOString()
      const workflowId = getTakeoverRunId(drill, dueAt)
      if (await isRunOpen(services.client, workflowId)) return { dueAt, isTakenOver: true }
      // Temporal may have deleted the history of a drill that was cancelled long ago.
      const { keys } = await listRecoveryRecords(services, config, 'drill')
      const recent = keys.filter(({ storedAt }) => storedAt > Date.parse(scheduledAt) - 367 * 86_400_000)
      for await (const { record } of readAuditRecords(services, recent))
        if (record?.workflowId === workflowId) return { dueAt, isTakenOver: true }
      return { dueAt, isTakenOver: false }
    },
  }
}

/** A schedule that is triggered by hand is not near a due time. Its drill is due when its notice period has passed. */
function computeDueTime({ schedule, notice }: DrillConfig, scheduledAt: number): number {
  if (!schedule || notice === undefined) return scheduledAt
  const afterNotice = scheduledAt + parseDurationMs(notice)
  const next = findNextDueTime(parseCalendar(schedule.calendar), schedule.timezone, scheduledAt - 1)
  return Math.abs(next - afterNotice) <= MAX_EARLY_START_MS ? next : afterNotice
}

/** The activities of the workflow `drill`. */
export type DrillActivities = ReturnType<typeof createDrillActivities>

function buildSettings(config: Config, { subject = '', ...options }: Omit<DrillSelection, 'drill'>): DrillConfig {
  const { scope, scenario } = options
  if (scenario !== undefined) getConfigEntry('scenario', config.scenarios, scenario)
  const { data, error } = drillSchema.safeParse({ ...options, [classifyDrillSubject(config, scope, subject)]: subject })
  if (data) return data
  throw errors.inputInvalid(`Cannot start a ${scope} drill of ${subject}:\n${z.prettifyError(error)}`, {
    object: subject,
    next: 'holdfast drill run --help',
  })
}
