/**
 * Checks the names and options of a request before its run starts, so that a typo leaves no run, report or audit
 * record. The command line, the API, the web UI and MCP all use it. The run checks everything again, so a check that
 * cannot be made here is skipped.
 */
import {
  classifyDrillSubject,
  getConfigEntry,
  getDrillConfig,
  getSourceConfig,
  selectRepositories,
  getWarmStandby,
} from '../../config/lookup.ts'
import { type Config, isDump, type SourceConfig } from '../../config/schema.ts'
import type { ParsedInput, WorkflowType } from '../../contract/inputs.ts'
import { type RestoreInput, selectsBaseBackup, toDriverOptions } from '../../contract/restore-request.ts'
import { errors } from '../../core/errors.ts'
import { choosePoint, isPointAlias } from '../../core/points/selection-rules.ts'
import { loadDriver, getTraits } from '../../drivers/registry.ts'
import { refuseUnsupportedOptions, requireRevertSupport } from '../../drivers/source.ts'
import type { CatalogProvider } from '../../repository/catalog/catalog.ts'
import { findUnknownTable, listStoredPoints, unknownTableError } from '../../repository/catalog/unknown-tables.ts'
import {
  addRetiredSource,
  findRetiredSource,
  RETIRED_SOURCE_WORKFLOWS,
  retiredSourceError,
} from '../../config/discovery/retired-sources.ts'
import { listSourceNodes } from '../../config/sites.ts'
import { WARM_STANDBY_TYPES } from '../../contract/warm-standby.ts'

/** The fields of all workflow inputs that are checked. */
type RunRequest = Partial<Omit<ParsedInput<'restore'>, 'target'>> &
  Partial<Record<'group' | 'set' | 'drill' | 'projection' | 'to' | 'run' | 'scope' | 'subject', string>> & {
    target?: unknown
  }

/**
 * The time that all requests to the repositories may take together. A recovery must not wait for a silent repository.
 */
const TIME_LIMIT_MS = 3_000

/**
 * Checks a request against the configuration and, within three seconds, against the repositories.
 *
 * @param input - Input that matches the schema of the workflow.
 * @throws NOT_FOUND for an unknown name, recovery point or table. The advice has the most similar name.
 * @throws INPUT_INVALID if an option does not fit the source, or the source is retired and the workflow needs its
 *   settings.
 */
export async function checkRunRequest(
  services: CatalogProvider,
  config: Config,
  type: WorkflowType,
  input: object,
): Promise<void> {
  const request: RunRequest = input
  requireConfiguredNames(config, type, request)
  const { source } = request
  if (type === 'checkRepository' && request.repository)
    getConfigEntry('repository', config.repositories, request.repository)
  if (source === undefined) return
  // A promotion must not wait for a repository, and its standby may have a recovery point that no repository has.
  if (WARM_STANDBY_TYPES.includes(type)) return void getWarmStandby(config, source)

  const timeLimit = AbortSignal.timeout(TIME_LIMIT_MS)
  const expired = new Promise<undefined>((resolve) => timeLimit.addEventListener('abort', () => resolve(undefined)))
  const ifQuick = <T>(read: Promise<T>) => Promise.race([read.catch(() => undefined), expired])

  // A source that is not configured may be retired, and a repository that does not answer may know it.
  const { retired, isComplete = false } = (await ifQuick(findRetiredSource(services, config, source))) ?? {}
  const acceptsRetired = RETIRED_SOURCE_WORKFLOWS.includes(type)
  if (!retired && !isComplete && acceptsRetired) return
  if (retired && !(acceptsRetired && retired.isDump && !needsLiveSource(request) && !request.asOf))
    throw retiredSourceError(retired)
  const settings = getSourceConfig(retired ? addRetiredSource(config, retired) : config, source)

  const repositories = selectRepositories(settings, source, request.repository ?? request.to)
  if (type === 'migrate') getConfigEntry('migration', settings.migrations, request.run ?? '')
  // The data directory of a source in a failover group is a setting of its sites.
  const dataDir = retired ? undefined : listSourceNodes(config, source)[0]?.dataDir
  if (type === 'restore') await requireFittingOptions(source, { ...settings, ...(dataDir && { dataDir }) }, input)

  // The repositories may have had other recovery points at the time of `asOf`.
  const { recoveryPoint = 'latest' } = request
  const id = isPointAlias(recoveryPoint) ? undefined : recoveryPoint
  // The WAL may have a table that is newer than every dump. The run checks the names after it has searched there.
  const searchesWal = id === undefined && getTraits(settings).walSource !== undefined
  const tables = type === 'restore' && isDump(settings) && !searchesWal ? request.tables : undefined
  if (request.asOf || request.undo || (id === undefined && !tables)) return
  const points = await ifQuick(listStoredPoints(services, repositories, source))
  if (!points?.length) return
  if (id !== undefined) choosePoint(points, source, id)

  // If the request names no recovery point, a table restore can choose an older point that still has the table.
  const candidates = points.filter((point) => point.id === (id ?? point.id))
  const unknown = tables && (await ifQuick(findUnknownTable(candidates, tables, timeLimit)))
  if (unknown)
    throw id
      ? unknownTableError(
          unknown,
          `The recovery point ${id} has no`,
          'correct the name, or choose another recovery point',
        )
      : unknownTableError(unknown, `No recovery point of ${source} has a`, 'correct the name')
}

const needsLiveSource = ({ inPlace, tables }: RunRequest): boolean => inPlace || tables !== undefined

function requireConfiguredNames(config: Config, type: WorkflowType, request: RunRequest): void {
  const references: [noun: string, section: Record<string, unknown>, name: unknown][] = [
    ['failover group', config.failoverGroups, request.group],
    ['server', config.servers, request.server],
    ['set', config.sets, request.set],
    ['scenario', config.scenarios, request.scenario],
    ['projection', config.projections, request.projection],
  ]
  if (request.drill !== undefined) getDrillConfig(config, request.drill)
  else if (type === 'drill' && request.subject) classifyDrillSubject(config, request.scope, request.subject)
  for (const [noun, section, name] of references) if (typeof name === 'string') getConfigEntry(noun, section, name)
}

/**
 * Throws INPUT_INVALID if the driver of the source does not support a restore. `time` is left to the run, which may
 * select a dump by it.
 */
async function requireFittingOptions(
  source: string,
  config: SourceConfig,
  request: Partial<RestoreInput>,
): Promise<void> {
  const { server, inPlace = false, tables } = request
  const driver = await loadDriver(config)
  const refuse = (problem: string, next = `restore to a new instance: holdfast restore ${source}`) =>
    errors.inputInvalid(problem, { object: source, next })

  if (server !== undefined && !driver.inPlace?.restoreOptions?.includes('server'))
    throw refuse(`Cannot restore ${source} to a server: only the driver postgres-logical makes dumps`)
  if (inPlace && !driver.inPlace)
    throw refuse(
      `Cannot restore ${source} in place: the driver ${config.driver} does not support it`,
      driver.inPlaceHint,
    )
  if (tables && !getTraits(config).canRestoreTables)
    throw refuse(
      `Cannot restore a table of ${source}: it is not a PostgreSQL source`,
      'choose what to restore with --part',
    )
  if (request.revert) requireRevertSupport(source, getTraits(config))

  // These targets select the data, and do not reach the driver.
  const lastCommit = getTraits(config).walSource !== undefined && { endOfLog: undefined }
  const options = selectsBaseBackup(request) ? {} : { ...toDriverOptions(request), time: undefined, ...lastCommit }
  refuseUnsupportedOptions({ source, config }, driver, options, server !== undefined || inPlace)
}
