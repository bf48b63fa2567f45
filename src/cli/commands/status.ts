/** status: what can be restored now, how old it is, who is at work; with --repo-only from the repository alone. */
import type { Client } from '@temporalio/client'
import type { Command } from 'commander'
import { mapConcurrently } from '../../catalog/concurrent.ts'
import type { Problem } from '../../catalog/generations.ts'
import { sourceOf } from '../../config/named.ts'
import type { Config } from '../../config/schema.ts'
import { EXIT, HoldfastError } from '../../core/errors.ts'
import type { PointSummary } from '../../core/records.ts'
import type { RepositoryFill } from '../../core/repository-fill.ts'
import { type CommandContext, withClient, withServices } from '../context.ts'
import { failureOf, type Failure } from '../../runs/failure.ts'
import { type KeyCheckSeen, keyCheckLines, lastKeyCheck } from '../key-check.ts'
import type { Action } from '../program.ts'
import type { LogDrivers } from '../../state/log-gaps.ts'
import { missedText, standingOf } from '../../state/objectives.ts'
import { type CopiesStatus, type Repositories, restoreSecondsOf } from '../../state/points.ts'
import { runStatus } from '../run-status.ts'
import { type SourceStatus, statusOf } from '../../state/source-status.ts'
import { copiesLines, fillLine, objectiveLines, statusLines, windowLines } from '../status-lines.ts'
import { progressIn, progressText } from '../../runs/progress.ts'
import { problemLines, surveyAll } from './points.ts'

interface Options {
  run?: string
  repoOnly: boolean
  window: boolean
}
interface Running {
  workflowId: string
  type: string
  since: string
  /** Set while a step waits for a slot, like `waiting for a free slot behind backup/orders`. */
  waiting?: string
}
interface Status {
  sources: SourceStatus[]
  /** By source, where it has any. */
  copies: Record<string, CopiesStatus[]>
  /** Of those that have a limit. */
  repositories: RepositoryFill[]
  /** Records that cannot be trusted. */
  problems: Problem[]
  running: Running[]
  /** Absent where nobody has looked, or nothing is known of runs. */
  keys?: KeyCheckSeen
  /** Why nothing is known of runs. */
  temporal?: Failure
}

export function addStatusCommands(program: Command, action: Action): void {
  program
    .command('status')
    .description('show what can be restored now, and which runs are under way')
    .option('--run <id>', 'show one run: its phase, its steps, and what it waits for')
    .option('--repo-only', 'read only the repositories: works while Temporal is down', false)
    .option('--window', 'show the recoverable window of physical sources, with its gaps', false)
    .action(
      action(async (context, o: Options) => {
        if (o.run !== undefined) return runStatus(context, o.run)
        const status = await gather(context, o)
        context.output.result(status, linesOf(status, o))
        return exitCodeOf(status)
      }),
    )
}

/** Temporal out of reach is part of the answer: what the repository says is what matters then. */
async function gather(context: CommandContext, { repoOnly, window }: Options): Promise<Status> {
  const { points, problems, copies, repositories: all } = await surveyAll(context)
  const repositories = all.filter(({ warnBytes, capBytes }) => (warnBytes ?? capBytes) !== undefined)
  const sources = await withServices(context, (services, config) =>
    mapConcurrently(Object.keys(config.sources), (name) => statusIn(services, config, name, points, window)),
  )
  const known = { sources, copies, repositories, problems }
  if (repoOnly) return { ...known, running: [] }
  try {
    return await withClient(context, async (client) => {
      const keys = await lastKeyCheck(client)
      return { ...known, running: await runsUnderWay(client), ...(keys && { keys }) }
    })
  } catch (error) {
    if (!(error instanceof HoldfastError) || error.code !== 'TEMPORAL_UNREACHABLE') throw error
    return { ...known, running: [], temporal: failureOf(error) }
  }
}

/** An archived log takes seconds to list: it is read for who asks for it, and for an objective that counts it. */
async function statusIn(
  services: Repositories & LogDrivers,
  config: Config,
  name: string,
  points: readonly PointSummary[],
  window: boolean,
): Promise<SourceStatus> {
  const { freshness, objectives } = sourceOf(config, name)
  const status = statusOf(name, points, freshness)
  const log = window || objectives?.rpo !== undefined ? await windowOf(() => services.repositoryDriver(name)) : {}
  if (!objectives) return { ...status, ...log }
  const verified = points.find(({ source, id }) => source === name && id === status.newestGood)
  const restoreSeconds = verified && (await restoreSecondsOf(services, config, verified))
  const now = Date.now()
  const seen = log.window && { ...log.window, lookedAt: now }
  return { ...status, ...log, ...standingOf({ objectives, verified, restoreSeconds, log: seen, now }) }
}

async function windowOf(driver: () => ReturnType<LogDrivers['repositoryDriver']>): Promise<Pick<SourceStatus, 'window' | 'windowProblem'>> {
  try {
    const found = await (await driver()).window?.()
    return found ? { window: found } : {}
  } catch (error) {
    const { code, message } = failureOf(error)
    return { windowProblem: `${code}: ${message}` }
  }
}

async function runsUnderWay(client: Client): Promise<Running[]> {
  const found: Running[] = []
  for await (const { type, workflowId, startTime } of client.workflow.list({ query: "ExecutionStatus = 'Running'" })) {
    if (type === 'resourceLock') continue
    const progress = progressIn(await client.workflow.getHandle(workflowId).describe())
    const [waiting] = progress.filter(({ behind }) => behind).map(progressText)
    found.push({ workflowId, type, since: startTime.toISOString(), ...(waiting !== undefined && { waiting }) })
  }
  return found
}

function linesOf({ sources, copies, repositories, problems, running, keys, temporal }: Status, { window }: Options): string[] {
  const windows = sources.flatMap(windowLines)
  return [
    ...statusLines(sources),
    ...sources.flatMap(objectiveLines),
    ...copiesLines(copies),
    ...repositories.map(fillLine),
    ...(window && windows.length === 0 ? ['no recoverable window: no source archives its WAL'] : windows),
    ...problemLines(problems),
    ...(keys ? keyCheckLines(keys) : []),
    ...running.map(
      ({ type, workflowId, since, waiting }) => `running ${type} ${workflowId} since ${since}${waiting ? `: ${waiting}` : ''}`,
    ),
    ...(temporal
      ? [
          `${temporal.code}: ${temporal.message}`,
          'Runs are unknown while Temporal cannot be reached. To skip them: holdfast status --repo-only',
        ]
      : []),
  ]
}

function exitCodeOf({ sources, copies, repositories, problems, keys, temporal }: Status): number {
  if (temporal) return temporal.exitCode
  const lacking = sources.some((source) => {
    const { fresh, newestGood, failed, windowProblem } = source
    if (source.shrink) return true
    return fresh === false || !newestGood || failed !== undefined || windowProblem !== undefined || missedText(source) !== undefined
  })
  const crowded = repositories.some(({ state }) => state !== 'ok')
  const uncopied = Object.values(copies).some((each) => each.some(({ newest, failed }) => !newest || failed !== undefined))
  return lacking || uncopied || crowded || keys?.ok === false || problems.length > 0 ? EXIT.degraded : EXIT.ok
}
