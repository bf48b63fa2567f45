/**
 * Rebuilds a projection (data that an application derives from its events) through the application's admin API.
 *
 * A successful response shows only that the request was accepted. The rebuild is done when a watermark, a status URL or
 * a check command says so. Each of them may still describe the state from before the request, so Holdfast must first
 * see the rebuild start.
 */
import { setTimeout as delay } from 'node:timers/promises'
import type { ProjectionConfig } from './config.ts'
import { errors } from '../core/errors.ts'
import type { ProjectionResult, RebuildEvidence } from '../contract/projection.ts'
import { toWarnings } from '../core/warnings.ts'
import { parseDurationMs } from '../core/format.ts'
import { ANSWER_EXIT_CODES } from './application.ts'
import { requestText } from '../util/network/http.ts'
import { run } from '../util/process/run.ts'

/** The events that share one watermark, such as the events of one tenant. */
export interface EventStream {
  /** The values of the columns that identify the stream, such as `{ world_id: '…', branch: 'main' }`. */
  key: Record<string, string>
  /** The number of the stream's last event before the rebuild. */
  lastEvent: bigint
}

/** The watermarks of the projector that performs a rebuild. */
export interface ProjectorWatermarks {
  projector: string
  streams: EventStream[]
  /** Returns the watermark of each stream, or 0 if it has none. `version` changes whenever the watermark is written. */
  read(streams: readonly EventStream[]): Promise<{ position: bigint; version: string }[]>
}

/** The parameters of one attempt to rebuild a projection. */
export interface ProjectionRebuild {
  name: string
  config: ProjectionConfig
  /**
   * Fields that override the configured JSON body. A field that is named after a column of `watermark.per` also selects
   * the streams.
   */
  parameters: Readonly<Record<string, unknown>>
  /** True if an earlier attempt may have requested a rebuild that is still running. */
  isRetry: boolean
  token?: string
  /** Required if `config.watermark` is set. */
  watermarks?: ProjectorWatermarks
  /** The polling interval. Defaults to 200 ms, so that a short rebuild is seen to start. */
  pollMs?: number
  signal: AbortSignal
  onProgress(progress: { phase: string }): void
}

/** The last response body of the API, and the signs that confirm the rebuild, or else a warning. */
export type RebuildOutcome = Omit<ProjectionResult, 'projection'>

interface RebuildRequest {
  url: string
  body: object
  streams: EventStream[]
}

/**
 * One reading of a watermark, the status URL or the check command. The last two have the position 1 if they report an
 * end, and else 0.
 */
interface Reading {
  kind: 'watermark' | 'status' | 'check'
  position: bigint
  /** The position at which the rebuild has ended. */
  target: bigint
  /** Differs between two readings if the application wrote in between. */
  version: string
  description: string
  /** True if the rebuild may be working although the position does not change. */
  isRunning?: boolean
  isFailed?: boolean
  response?: Record<string, unknown>
}

const POLL_INTERVAL_MS = 200
/**
 * The interval between the two readings before a request, and between readings of a rebuild that was seen to start, in
 * polls.
 */
const SLOW_POLLS = 5
/** The interval between the first readings of watermarks after a request, in polls, and the number of these readings. */
const EARLY_POLLS = 0.05
const EARLY_READINGS = 100
const REQUEST_TIMEOUT_MS = 60_000
/** The HTTP statuses of temporary conditions. Any other error status is a refusal, which a retry would only repeat. */
const TEMPORARY_STATUSES = [408, 429, 502, 503, 504]

/**
 * Sends the rebuild requests one after the other, and waits for each rebuild to finish. Then runs the check command, if
 * configured.
 *
 * @throws INPUT_INVALID if the parameters select no stream.
 * @throws BUSY if the status URL reports a rebuild that this run did not request.
 * @throws CHECK_FAILED if the API refuses a request or reports a failure, the rebuild does not start or stalls, or the
 *   check fails.
 * @throws SOURCE_UNREACHABLE if the API does not answer.
 * @throws PROCESS_TIMEOUT if the rebuild takes longer than `config.timeout`.
 */
export async function rebuildProjection(rebuild: ProjectionRebuild): Promise<RebuildOutcome> {
  const { name, config } = rebuild
  const deadline = Date.now() + parseDurationMs(config.timeout)
  const requests = listRequests(rebuild)
  if (requests.length === 0)
    return {
      response: {},
      warnings: toWarnings('dependents', `no rebuild of ${name} was requested, because the event log is empty`),
    }
  let response = {}
  for (const request of requests)
    response = await runRequest(rebuild, request, { deadline, isOnly: requests.length === 1 })
  if (!config.watermark && !config.status) {
    const warning = `the rebuild of ${name} was accepted, but may not have finished: set watermark, status or check in projections.${name}`
    return config.check
      ? { response, evidence: { isChecked: true } }
      : { response, warnings: toWarnings('not-checked', warning) }
  }
  const [check] = await readCheck(rebuild)
  if (check && !hasEnded(check)) throw rebuildError(rebuild, `has ended, but ${check.description}`)
  return { response, evidence: collectEvidence(rebuild, requests) }
}

function collectEvidence({ config, watermarks }: ProjectionRebuild, requests: RebuildRequest[]): RebuildEvidence {
  const streams = requests.flatMap((request) => request.streams)
  const last = streams.toSorted((a, b) => Number(b.lastEvent - a.lastEvent))[0]?.lastEvent
  return {
    watermarks: watermarks && { projector: watermarks.projector, count: streams.length, lastEvent: String(last) },
    isReported: config.status && true,
    isChecked: config.check && true,
  }
}

/**
 * Returns one request for each distinct URL and body that result from filling in the placeholders, such as
 * `{world_id}`, of a stream.
 */
function listRequests({ name, config, parameters, watermarks }: ProjectionRebuild): RebuildRequest[] {
  const body = { ...config.body, ...parameters }
  if (!watermarks) return [{ url: config.rebuild, body, streams: [] }]
  const filters = (config.watermark?.per ?? []).filter((column) => column in parameters)
  const streams = watermarks.streams.filter(({ key }) =>
    filters.every((column) => key[column] === String(parameters[column])),
  )
  if (streams.length === 0 && filters.length > 0) {
    const describe = (key: Readonly<Record<string, unknown>>) =>
      filters.map((column) => `${column}=${key[column]}`).join(' ')
    const existing = [...new Set(watermarks.streams.map(({ key }) => describe(key)))].slice(0, 20).join(', ')
    throw errors.inputInvalid(
      `Cannot rebuild ${name}: no event has ${describe(parameters)}; the event log has ${existing || 'none'}`,
      {
        object: name,
        next: `choose one of these, or omit ${filters.join(' and ')} to rebuild all of them`,
      },
    )
  }
  const fill = (text: string, { key }: EventStream, encode: (value: string) => string) =>
    text.replace(/\{(\w+)\}/g, (placeholder, column: string) =>
      column in key ? encode(key[column] ?? '') : placeholder,
    )
  const requests = streams.map((stream) => ({
    url: fill(config.rebuild, stream, encodeURIComponent),
    json: fill(JSON.stringify(body), stream, (value) => JSON.stringify(value).slice(1, -1)),
    stream,
  }))
  return [...Map.groupBy(requests, ({ url, json }) => `${url} ${json}`).values()].map((group) => {
    const [{ url, json }] = group as [(typeof requests)[number]]
    return { url, body: JSON.parse(json), streams: group.map(({ stream }) => stream) }
  })
}

const hasEnded = ({ position, target }: Reading): boolean => position >= target

async function runRequest(
  rebuild: ProjectionRebuild,
  request: RebuildRequest,
  { deadline, isOnly }: { deadline: number; isOnly: boolean },
) {
  const { name, config, isRetry, pollMs = POLL_INTERVAL_MS, signal } = rebuild
  const read = async () => {
    const readings = [...(await readWatermarks(rebuild, request.streams)), ...(await readStatus(rebuild))]
    return readings.length > 0 ? readings : readCheck(rebuild)
  }
  const readAgain = async (last: Reading[], polls: number) => {
    const state = describeReadings(last)
    if (Date.now() > deadline)
      throw errors.processTimeout(`The rebuild of ${name} did not finish within ${config.timeout}: ${state}`, {
        object: name,
        next: `read the application's log; if the rebuild needs more time, raise projections.${name}.timeout`,
        retryable: false,
      })
    rebuild.onProgress({ phase: state })
    await delay(pollMs * polls, undefined, { signal })
    return read()
  }

  let before = await read()
  let earlier = before
  const isStatusRunning = () => before.some(({ kind, isRunning }) => kind === 'status' && isRunning)
  if (isStatusRunning() && !isRetry)
    throw errors.busy(`Cannot rebuild ${name}: a rebuild is already running`, { object: name })
  if (isStatusRunning() && isOnly) {
    const started = before.map((reading) => ({ ...reading, position: 0n }))
    return (await awaitEnd(rebuild, started, started, readAgain)) ?? {}
  }
  // The second reading shows whether the application also writes without a rebuild. A retry lets an earlier rebuild
  // finish first.
  const isCatchingUp = () =>
    before.some((reading, index) => !hasEnded(reading) && reading.position !== earlier[index]?.position)
  if (isRetry || before.some(({ position }) => position > 0n))
    do [earlier, before] = [before, await readAgain(before, SLOW_POLLS)]
    while (isRetry && (isStatusRunning() || isCatchingUp()))

  const response = await callApi(rebuild, request.url, request.body)
  if (response['error'] || ['failed', 'error', 'rejected'].includes(String(response['status'])))
    throw rebuildError(rebuild, `was refused: ${JSON.stringify(response).slice(0, MAX_QUOTED)}`)
  return (before.length > 0 && (await awaitEnd(rebuild, earlier, before, readAgain))) || response
}

/**
 * Polls until every reading has reached its target, and all readings of one kind are fresh. A reading is fresh, and no
 * longer left over from before the request, if it started at 0, has fallen, or was written again with the same
 * position. The last rule detects a rebuild between two polls. It does not apply if the application also wrote between
 * the readings `earlier` and `before`.
 *
 * @returns The last response of the status URL, if there is one.
 */
async function awaitEnd(
  rebuild: ProjectionRebuild,
  earlier: Reading[],
  before: Reading[],
  readAgain: (last: Reading[], polls: number) => Promise<Reading[]>,
) {
  const { stallTimeout } = rebuild.config
  let isFresh = before.map(({ position }) => position === 0n)
  let last = before
  let movedAt = Date.now()
  let hasStarted = false
  for (let count = 0; ; count += 1) {
    // A short rebuild is over at once, and new events hide that its watermark had gone back.
    const isEarly = count < EARLY_READINGS && before.every(({ kind }) => kind === 'watermark')
    const readings = await readAgain(last, hasStarted ? SLOW_POLLS : isEarly ? EARLY_POLLS : 1)
    isFresh = readings.map(({ position, version }, index) => {
      const first = earlier[index] as Reading
      const old = before[index] as Reading
      const previous = last[index] as Reading
      const isRewritten = first.version === old.version && position === old.position && version !== old.version
      return isFresh[index] || position < previous.position || isRewritten
    })
    hasStarted = readings.some(({ kind }) =>
      readings.every((reading, index) => reading.kind !== kind || isFresh[index]),
    )
    const failed = readings.find(({ isFailed }, index) => isFailed && isFresh[index])
    if (failed) throw rebuildError(rebuild, `failed: ${JSON.stringify(failed.response).slice(0, MAX_QUOTED)}`)
    if (hasStarted && readings.every((reading) => hasEnded(reading) && !reading.isFailed))
      return readings.at(-1)?.response

    const isAdvancing = (reading: Reading, index: number) =>
      isFresh[index] && !hasEnded(reading) && reading.description !== last[index]?.description
    if (readings.some((reading, index) => reading.isRunning || isAdvancing(reading, index))) movedAt = Date.now()
    if (Date.now() - movedAt > parseDurationMs(stallTimeout)) {
      const stale = readings.filter((_, index) => !isFresh[index])
      const problem = hasStarted
        ? `made no progress for ${stallTimeout}`
        : `was not seen to start within ${stallTimeout}`
      throw rebuildError(rebuild, `was accepted, but ${problem}: ${describeReadings(hasStarted ? readings : stale)}`)
    }
    last = readings
  }
}

/** Describes the first few readings that have not reached their target, or else the first few of all. */
function describeReadings(readings: readonly Reading[]): string {
  const pending = readings.filter((reading) => !hasEnded(reading))
  return (pending.length > 0 ? pending : readings)
    .slice(0, 3)
    .map(({ description }) => description)
    .join('; ')
}

const rebuildError = (
  { name }: ProjectionRebuild,
  problem: string,
  next = "read the application's log, then rebuild again",
) => errors.checkFailed(`The rebuild of ${name} ${problem}`, { object: name, next, retryable: false })

async function readWatermarks({ watermarks }: ProjectionRebuild, streams: readonly EventStream[]): Promise<Reading[]> {
  return ((await watermarks?.read(streams)) ?? []).map((watermark, index) => {
    const { key, lastEvent } = streams[index] as EventStream
    const owner = [watermarks?.projector, ...Object.values(key)].join(' ')
    return {
      ...watermark,
      kind: 'watermark',
      target: lastEvent,
      description: `${owner} is at event ${watermark.position} of ${lastEvent}`,
    }
  })
}

async function readStatus(rebuild: ProjectionRebuild): Promise<Reading[]> {
  const { status } = rebuild.config
  if (!status) return []
  const response = await callApi(rebuild, status.url)
  const version = JSON.stringify(response)
  const readField = (path: string) =>
    path.split('.').reduce<unknown>((value, key) => (value as Record<string, unknown> | undefined)?.[key], response)
  const state = response === NO_STATUS ? 'missing (HTTP 404)' : readField(status.field)
  if (typeof state !== 'string')
    throw rebuildError(
      rebuild,
      `cannot be observed: the status has no string field "${status.field}": ${version.slice(0, MAX_QUOTED)}`,
      `correct projections.${rebuild.name}.status.field in holdfast.yaml`,
    )
  const isFailed = status.failed.includes(state)
  const position = isFailed || status.done.includes(state) ? 1n : 0n
  const description = `the status is ${state} ${(status.progress && readField(status.progress)) ?? ''}`.trim()
  return [
    {
      kind: 'status',
      position,
      target: 1n,
      version,
      description,
      isRunning: status.running.includes(state),
      isFailed,
      response,
    },
  ]
}

async function readCheck({ config: { check, timeout }, signal }: ProjectionRebuild): Promise<Reading[]> {
  if (!check) return []
  const [program = '', ...args] = check
  const options = { signal, timeoutMs: parseDurationMs(timeout), accept: ANSWER_EXIT_CODES }
  const { exitCode, stdout, stderr } = await run({ program, args }, options)
  const output = `${stdout}${stderr}`.trim().slice(-MAX_QUOTED)
  const description = `the check exits with ${exitCode}${output && `: ${output}`}`
  return [
    {
      kind: 'check',
      position: exitCode === 0 ? 1n : 0n,
      target: 1n,
      version: '',
      description,
      isRunning: exitCode !== 0,
    },
  ]
}

/** The maximum number of characters that an error quotes from a response. */
const MAX_QUOTED = 500
/** Stands for the answer 404 from a status URL, which an application may give before its first rebuild. */
const NO_STATUS = {}

/**
 * Calls the application's admin API: with POST if `body` is given, and with GET otherwise. Errors never include the
 * credentials.
 */
async function callApi(
  { name, token, signal }: ProjectionRebuild,
  url: string,
  body?: object,
): Promise<Record<string, unknown>> {
  const method = body ? 'POST' : 'GET'
  const headers = token === undefined ? {} : { authorization: `Bearer ${token}` }
  const options = {
    method,
    headers,
    json: body,
    signal,
    timeoutMs: REQUEST_TIMEOUT_MS,
    followRedirects: true,
    action: `rebuild of ${name}`,
  }
  const { ok, status, text } = await requestText(url, options)
  if (ok) return parseResponse(text)
  if (status === 404 && !body) return NO_STATUS
  const { origin, pathname } = new URL(url)
  const retryable = TEMPORARY_STATUSES.includes(status)
  throw errors.checkFailed(
    `Cannot rebuild ${name}: ${method} ${origin}${pathname} returned HTTP ${status}: ${text.slice(0, MAX_QUOTED)}`,
    {
      object: name,
      next:
        retryable || status >= 500
          ? "read the application's log, then rebuild again"
          : `correct projections.${name} or the --parameter values`,
      retryable,
    },
  )
}

function parseResponse(text: string): Record<string, unknown> {
  try {
    const parsed: unknown = JSON.parse(text)
    return typeof parsed === 'object' && parsed !== null ? (parsed as Record<string, unknown>) : { answer: parsed }
  } catch {
    return { answer: text.slice(0, MAX_QUOTED) }
  }
}
