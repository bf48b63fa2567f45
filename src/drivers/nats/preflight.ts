/** Read-only checks that a NATS backup can succeed. */
import { errors, messageOf } from '../../core/errors.ts'
import type { PreflightResult, SourcePreflightCheck } from '../../driver-kit/job.ts'
import { noteCheck, requiredCheck, warningCheck } from '../../driver-kit/checks.ts'
import { isOlder, listStreams, type NatsJob, programVersion, type StreamInfo, withLiveServer } from './client.ts'
import { canSnapshot, MEMORY_STREAMS_ADVICE } from './snapshot.ts'
import { filterByPattern, selectStreams } from './stream-selection.ts'

/**
 * The oldest supported NATS version. It introduced stream metadata, which a restore needs to mark the streams that it
 * creates.
 */
const MIN_SERVER_VERSION = '2.10'

export async function preflight(job: NatsJob): Promise<PreflightResult> {
  job.onProgress({ phase: 'preflight' })
  return withLiveServer(job, async (js) => {
    const { name, version } = js
    if (isOlder(version, MIN_SERVER_VERSION))
      throw errors.versionUnfit(
        `Cannot back up ${name}: it is NATS ${version}, and the oldest supported version is ${MIN_SERVER_VERSION}`,
        { object: name, next: `update the server to ${MIN_SERVER_VERSION} or later` },
      )
    await js.request('INFO')
    const all = await listStreams(js)
    const selected = selectStreams(job.config, all)
    const checks = [checkSelection(job, all, selected)]
    const omitted = selected.filter((info) => !canSnapshot(js, info)).map((info) => info.config.name)
    if (omitted.length > 0) {
      const detail = `NATS ${version} cannot snapshot the in-memory streams ${omitted.join(', ')}: they are left out`
      checks.push({ ...warningCheck('streams in memory', false, detail, MEMORY_STREAMS_ADVICE), report: 'byBackup' })
    }
    checks.push(await checkServerProgram(job, version))
    return {
      versions: { 'nats-server': version },
      estimateBytes: selected.reduce((sum, { state }) => sum + state.bytes, 0),
      checks,
    }
  })
}

/**
 * Checks that each include and exclude pattern matches a stream. A misspelled name would otherwise omit the stream from
 * every backup.
 */
function checkSelection(
  { config: { streams } }: NatsJob,
  all: StreamInfo[],
  selected: StreamInfo[],
): SourcePreflightCheck {
  const names = all.map((info) => info.config.name)
  const unmatched = [...streams.include, ...streams.exclude].filter(
    (glob) => glob !== '*' && filterByPattern(glob, names).length === 0,
  )
  const ok = unmatched.length === 0 && selected.length > 0
  const problem = unmatched.length > 0 ? `no stream matches ${unmatched.join(', ')}` : 'there is no stream to back up'
  return requiredCheck(
    'streams',
    ok,
    ok ? `${selected.length} streams` : problem,
    'correct the streams or jsDomain setting',
  )
}

/**
 * Checks that the worker has a recent enough `nats-server` program. A failure does not block backups, because only
 * verification needs the program.
 */
async function checkServerProgram(
  { config: { programs }, signal }: NatsJob,
  version: string,
): Promise<SourcePreflightCheck> {
  const next = `install nats-server ${version} or later on the worker, or set programs.server of the source`
  try {
    const installed = await programVersion(programs.server, signal)
    return noteCheck(
      'scratch server',
      !isOlder(installed, version),
      `${programs.server} is ${installed}, the source is ${version}`,
      next,
    )
  } catch (error) {
    if (signal.aborted) throw error
    return noteCheck('scratch server', false, `backups cannot be verified on this worker: ${messageOf(error)}`, next)
  }
}
