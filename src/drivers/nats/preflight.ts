/** Read-only checks that a NATS backup can succeed. */
import { errors, messageOf } from '../../core/errors.ts'
import type { PreflightResult } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import {
  EXACT_SNAPSHOTS_VERSION,
  getStreamServerVersion,
  isOlder,
  listStreams,
  MIN_SERVER_VERSION,
  type NatsEndpoint,
  programVersion,
  type StreamInfo,
  withJetStream,
} from './client.ts'
import type { NatsSourceConfig } from './config.ts'
import { filterByPattern, selectStreams } from './stream-selection.ts'

type PreflightCheck = PreflightResult['checks'][number]

export async function preflight(config: NatsSourceConfig, endpoint: NatsEndpoint, context: DriverContext): Promise<PreflightResult> {
  context.onProgress({ phase: 'preflight' })
  return withJetStream(endpoint, context.signal, async (js) => {
    const version = js.nc.info?.version ?? ''
    if (isOlder(version, MIN_SERVER_VERSION))
      throw errors.versionUnfit(
        `Cannot back up ${endpoint.servers}: it is NATS ${version}, and the oldest supported version is ${MIN_SERVER_VERSION}`,
        { object: endpoint.servers, next: `update the server to ${MIN_SERVER_VERSION} or later` },
      )
    await js.ask('INFO')
    const all = await listStreams(js)
    const streams = selectStreams(config, all)
    const checks = [
      checkSelection(config, all, streams),
      checkMemoryStreams(version, streams),
      await checkServerProgram(config, version, context.signal),
    ]
    return {
      versions: { 'nats-server': version },
      estimateBytes: streams.reduce((sum, { state }) => sum + state.bytes, 0),
      checks: checks.filter((check): check is PreflightCheck => check !== undefined),
    }
  })
}

/** Fails if a pattern matches no stream. A misspelled name would otherwise omit the stream from every backup. */
function checkSelection({ streams: { include, exclude } }: NatsSourceConfig, all: StreamInfo[], chosen: StreamInfo[]): PreflightCheck {
  const names = all.map((info) => info.config.name)
  const empty = [...include, ...exclude].filter((pattern) => pattern !== '*' && filterByPattern(pattern, names).length === 0)
  const ok = empty.length === 0 && chosen.length > 0
  const wrong = empty.length > 0 ? `no stream matches ${empty.join(', ')}` : 'there is no stream to back up'
  return {
    name: 'streams',
    ok,
    required: true,
    detail: ok ? `${chosen.length} streams` : wrong,
    next: 'correct streams of the source, or jsDomain',
  }
}

function checkMemoryStreams(version: string, streams: StreamInfo[]): PreflightCheck | undefined {
  const left = streams.filter(
    (info) => info.config.storage === 'memory' && isOlder(getStreamServerVersion(info) ?? version, EXACT_SNAPSHOTS_VERSION),
  )
  if (left.length === 0) return undefined
  const names = left.map((info) => info.config.name).join(', ')
  return {
    name: 'streams in memory',
    ok: false,
    required: false,
    report: 'byBackup',
    detail: `NATS ${version} cannot make snapshots of ${names}: they are left out`,
    next: `update the server to ${EXACT_SNAPSHOTS_VERSION} or later, or exclude them`,
  }
}

/** Checks the worker's `nats-server`. The check is optional, because backups run without it; verification needs it. */
async function checkServerProgram(
  { programs: { server } }: NatsSourceConfig,
  version: string,
  signal: AbortSignal,
): Promise<PreflightCheck> {
  const next = `install nats-server ${version} or later on the worker, or set programs.server of the source`
  const check = (ok: boolean, detail: string): PreflightCheck => ({
    name: 'scratch server',
    ok,
    required: false,
    report: 'note',
    detail,
    next,
  })
  try {
    const own = await programVersion(server, signal)
    return check(!isOlder(own, version), `${server} is ${own}, the source ${version}`)
  } catch (error) {
    if (signal.aborted) throw error
    return check(false, `backups cannot be verified on this worker: ${messageOf(error)}`)
  }
}
