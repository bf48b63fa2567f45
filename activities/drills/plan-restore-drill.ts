/**
 * Chooses the recovery points or the moment that a restore drill restores. The workflow history records the random
 * choices.
 */
import { mapConcurrently } from '../../src/util/concurrency/parallel.ts'
import { getDrillSubject } from '../../src/config/drill-plan.ts'
import { getSourceConfig } from '../../src/config/lookup.ts'
import { resolveObjectives } from '../../src/config/objectives.ts'
import type { DrillConfig } from '../../src/config/schema.ts'
import { amendError, errors, hasErrorCode } from '../../src/core/errors.ts'
import type { RecoveryObjectives } from '../../src/core/measurement.ts'
import type { RecoveryWindow } from '../../src/core/wal/pitr-plan.ts'
import type { PointSummary } from '../../src/core/records/schemas.ts'
import type { SetRecord } from '../../src/core/points/sets.ts'
import { findArchiveClass } from '../../src/core/retention/storage-classes.ts'
import { intersectRanges, pickRandomTime, type TimeRange } from '../../src/core/time/time-ranges.ts'
import { chooseRecoveryPoint, listChoiceWarnings } from '../../src/restore/choose-point.ts'
import { getTraits } from '../../src/drivers/registry.ts'
import { listSetMembers } from '../../src/restore/choose-set.ts'
import { createSetActivities, resolveSetObjectives } from '../backup/sets.ts'
import { type Services, getSourceRepositories } from '../runtime/services.ts'
import { isAbandonedPoint } from '../../src/core/points/forked-history.ts'
import type { Warning } from '../../src/core/warnings.ts'

export type RestoreDrillConfig = Extract<DrillConfig, { scope: 'restore' }>

/**
 * The state to which a drill restores one source. Has neither `id` nor `moment` if the recovery set lacks the source.
 */
export interface DrillChoice {
  source: string
  id?: string
  /** True for a source that its set does not require. */
  isOptional?: boolean
  /** True to replay all archived WAL after the recovery point `id`. */
  replaysWal?: boolean
  moment?: { time: string; timeline: number }
}

/**
 * The choices of a restore drill. `description` names them, like `the newest recovery point, 20260115_120000_manual`.
 */
interface RestoreDrillPlan {
  description: string
  choices: DrillChoice[]
  warnings?: Warning[]
}

/**
 * The continuous ranges of archived WAL, by source. A source is absent if it has none, or if the drill replays no WAL.
 */
type WindowsBySource = Record<string, RecoveryWindow[]>

/** Creates the activities that plan a restore drill. They read only the configuration and the repositories. */
export function createRestoreDrillActivities(services: Services) {
  const { config } = services
  return {
    /** Returns the sources of a drill in restore order, and the objectives of the whole drill. */
    async listDrillSources(drill: RestoreDrillConfig): Promise<{ sources: string[]; objectives: RecoveryObjectives }> {
      const { source = '', set, scenario } = drill
      const members = set === undefined ? [{ name: source }] : listSetMembers(config, set)
      const objectives =
        set === undefined
          ? resolveObjectives(config, getSourceConfig(config, source).objectives, scenario)
          : resolveSetObjectives(config, members, scenario)
      return { sources: members.map(({ name }) => name), objectives }
    },

    /**
     * Chooses the state to restore for each source.
     *
     * @throws NOT_FOUND if a source has no recovery point, or a set has no complete recovery set.
     * @throws TARGET_OUT_OF_RANGE if a random moment is requested, and no moment can be restored.
     */
    async planRestoreDrill(input: {
      drill: RestoreDrillConfig
      sources: string[]
      windows: WindowsBySource
    }): Promise<RestoreDrillPlan> {
      const { drill, sources } = input
      if (drill.from === 'random-time') return chooseMoment(services, drill, sources, input.windows)

      // The WAL of another source does not continue a dump.
      const hasOwnWal = ([source]: [string, unknown]) => !getTraits(getSourceConfig(config, source)).canUseServerWal
      const windows = Object.fromEntries(Object.entries(input.windows).filter(hasOwnWal))
      const plan = await (drill.set === undefined
        ? choosePoint(services, drill, windows)
        : chooseSet(services, drill.set, drill.from, sources))
      return {
        ...plan,
        choices: plan.choices.map((choice) => ({ ...choice, replaysWal: Object.hasOwn(windows, choice.source) })),
      }
    },
  }
}

async function choosePoint(
  services: Services,
  { source = '', from }: RestoreDrillConfig,
  windows: WindowsBySource,
): Promise<RestoreDrillPlan> {
  const criteria = {
    recoveryPoint: from === 'newest' ? 'latest' : 'random',
    readable: true,
    replaysWal: Object.hasOwn(windows, source),
  }
  const choice = await chooseRecoveryPoint(getSourceRepositories(services, source), criteria)
  const { id } = choice
  const warnings = listChoiceWarnings(choice)
  return {
    description: `${from === 'newest' ? 'the newest' : 'a random'} recovery point, ${id}`,
    choices: [{ source, id }],
    warnings,
  }
}

async function chooseSet(
  services: Services,
  set: string,
  from: 'newest' | 'random',
  sources: string[],
): Promise<RestoreDrillPlan> {
  const suggestBackup = (error: unknown) => {
    throw hasErrorCode(error, 'NOT_FOUND') && error.object === set
      ? amendError(error, { next: `holdfast backup --set ${set}` })
      : error
  }
  const chosen =
    from === 'newest' ? createSetActivities(services).findSet({ set }) : chooseRandomSet(services, set, sources)
  const record = await chosen.catch(suggestBackup)
  return {
    description: `${from === 'newest' ? 'the newest' : 'a random'} recovery set, ${record.id}`,
    choices: listSetMembers(services.config, set).map(({ name, required }) => ({
      source: name,
      id: findMemberPoint(record, name),
      isOptional: !required,
    })),
    warnings: record.warnings,
  }
}

const findMemberPoint = ({ members }: SetRecord, name: string): string | undefined =>
  members.find(({ source }) => source === name)?.id

/**
 * Chooses among the recovery sets that have all sources which are required now, and whose recovery points are readable.
 */
async function chooseRandomSet(
  services: Services,
  set: string,
  sources: string[],
): Promise<SetRecord & { warnings?: Warning[] }> {
  const points = (await Promise.all(sources.map((source) => listReadablePoints(services, source)))).flat()
  const catalog = await services.catalog(getSourceConfig(services.config, sources[0] ?? '').repository)
  const warnings: Warning[] = []
  const members = listSetMembers(services.config, set)
  const records = (
    await catalog.listSets(set, ({ message }) => warnings.push({ id: 'repository-unreadable', message }))
  ).filter((record) =>
    members.every(({ name, required }) => {
      const id = findMemberPoint(record, name)
      return id === undefined ? !required : points.some((point) => point.source === name && point.id === id)
    }),
  )
  const record = records[Math.floor(Math.random() * records.length)]
  if (record) return { ...record, warnings }
  throw errors.notFound(`${set} has no complete recovery set that can be read now`, { object: set })
}

async function listReadablePoints(services: Services, source: string): Promise<PointSummary[]> {
  const { points } = await (await services.catalog(getSourceConfig(services.config, source).repository)).scan(source)
  return points.filter((point) => !isAbandonedPoint(point) && findArchiveClass(point, points) === undefined)
}

/**
 * Chooses one moment that all sources can be restored to. A source without WAL gets its last recovery point before that
 * moment.
 */
async function chooseMoment(
  services: Services,
  drill: RestoreDrillConfig,
  sources: string[],
  windows: WindowsBySource,
): Promise<RestoreDrillPlan> {
  const members = await Promise.all(
    sources.map(async (source) => {
      const points = await listReadablePoints(services, source)
      if (points.length === 0)
        throw errors.notFound(`${source} has no recovery point`, { object: source, next: `holdfast backup ${source}` })
      return { source, ranges: listRestorableRanges(points, windows[source]) }
    }),
  )
  const subject = getDrillSubject(drill)
  const shared = members.map(({ ranges }): TimeRange[] => ranges).reduce(intersectRanges)
  const at = Object.keys(windows).length > 0 ? pickRandomTime(shared) : undefined
  if (at === undefined)
    throw errors.targetOutOfRange(
      `Cannot restore ${subject} to a random moment: it has no archived WAL after its backups`,
      {
        object: subject,
        next: `test a random recovery point: holdfast drill run --scope restore --from random ${subject}; or check the WAL archiving: holdfast doctor`,
      },
    )
  const time = new Date(at).toISOString()
  const choices = await mapConcurrently(members, async ({ source, ranges }): Promise<DrillChoice> => {
    const { timeline } = ranges.findLast(({ from, to }) => from <= at && at <= to) ?? {}
    if (timeline !== undefined) return { source, moment: { time, timeline } }
    const { id } = await chooseRecoveryPoint(getSourceRepositories(services, source), {
      notAfter: time,
      readable: true,
    })
    return { source, id }
  })
  return { description: `a random moment, ${time}`, choices }
}

/**
 * Returns the periods after the oldest recovery point that `windows` cover, or the whole period since then if the
 * source has no WAL.
 */
function listRestorableRanges(
  points: PointSummary[],
  windows: RecoveryWindow[] | undefined,
): (TimeRange & { timeline?: number })[] {
  const oldest = Math.min(...points.map(({ completedAt }) => Date.parse(completedAt)))
  if (!windows) return [{ from: oldest, to: Date.now() }]
  // Backup tools record whole seconds, so a backup may have ended up to one second after the start of its window.
  return windows.map(({ from, to, timeline }) => ({
    from: Math.max(oldest, Date.parse(from.time) + 1000),
    to: Date.parse(to.time),
    timeline,
  }))
}
