/**
 * Restore in place for NATS: checks the preconditions and verifies a scratch restore before any live stream is changed.
 */
import { tmpdir } from 'node:os'
import { errors } from '../../core/errors.ts'
import type { InPlace, LiveTarget } from '../../driver-kit/driver.ts'
import { requireChecksPassed } from '../../driver-kit/checks.ts'
import { requireInSafetyBackup } from '../../driver-kit/confirm-in-place.ts'
import { withServerDir } from '../../driver-kit/scratch-server.ts'
import { describeFiles } from '../../driver-kit/site-files.ts'
import { type NatsRestoreJob, readStoredStream, selectStreamsToRestore, type StreamArtifacts } from './artifacts.ts'
import {
  isOffline,
  type JetStream,
  listStreams,
  type NatsJob,
  type StreamInfo,
  withLiveServer,
  listConsumerNames,
} from './client.ts'
import type { NatsSourceConfig } from './config.ts'
import { createLastSequenceLookup, requireSafeFollowers } from './mirror-followers.ts'
import { digestJson } from './inventory.ts'
import { replaceStreams, rollBackStreams } from './replace-streams.ts'
import { readJournal } from './restore-journal.ts'
import { requireCanRead, requireSpace, restore } from './restore.ts'
import { requireAccountLimits } from './server-limits.ts'
import { doSubjectsOverlap, JOURNAL_STREAM_PREFIX, selectStreams } from './stream-selection.ts'
import { verify } from './verify.ts'

export const inPlace: InPlace<NatsSourceConfig, null> = {
  restoreOptions: ['parts', 'mode'],
  identify: (job) => withLiveServer(job, (js) => identifyStreams(job, js)),
  // A partial restore changes the fingerprint. In that case, accept the confirmation stored in the journal.
  isResuming: (job) => withLiveServer(job, async (js) => (await readJournal(js, job))?.confirm === job.confirm),
  check: (job) => withLiveServer(job, (js) => checkPreconditions(job, js)),
  // The commit reads the snapshots from the repository again, so the scratch server is needed only for the
  // verification.
  stage: (job) =>
    withServerDir(job.dir, async () => {
      // With the live server's max_payload, an oversized message fails here. The limit of another domain's server is
      // unknown.
      const maxPayload = job.config.jsDomain
        ? undefined
        : await withLiveServer(job, async ({ nc }) => nc.info?.max_payload)
      const { target, bytes } = await restore(job, maxPayload)
      requireChecksPassed(job.manifest, await verify({ ...job, depth: 'full', checks: [] }))
      return { database: target.database, bytes, staged: null }
    }),
  commit: (job) =>
    withLiveServer(job, (js) =>
      replaceStreams(job, js, async () => {
        await job.requireConfirmed(await identifyStreams(job, js))
        return checkPreconditions(job, js)
      }),
    ),
  rollback: (job) => withLiveServer(job, (js) => rollBackStreams(job, js)),
}

/**
 * Identifies the live streams, so that the operator can confirm a restore in place. The fingerprint is `<cluster or
 * server>/<domain>/<account>/<digest of stream names and creation times>`. Creation times are included because stream
 * names are the same in every environment and after a stream is recreated.
 */
async function identifyStreams({ config }: NatsJob, js: JetStream): Promise<LiveTarget> {
  const { server_name: name, server_id: id } = js.nc.info ?? {}
  // A server without a configured name uses its ID, which changes at every start.
  const server = js.cluster ?? (name === id ? 'unnamed' : name)
  const user = await js.nc.request('$SYS.REQ.USER.INFO', '', { timeout: 5_000 }).catch(() => undefined)
  const account = user?.json<{ data?: { account?: string } }>().data?.account ?? '-'
  const streams = selectStreams(config, await listStreams(js)).map((info) => `${info.config.name} ${info.created}`)
  const fingerprint = [server, config.jsDomain ?? '-', account, digestJson(streams.sort()).slice(0, 16)].join('/')
  return { fingerprint, name: 'the set of live streams', condition: 'these are the streams to replace' }
}

/** Throws if the restore cannot succeed. Returns notes for the preview and the result. */
async function checkPreconditions(job: Omit<NatsRestoreJob, 'dir'>, js: JetStream): Promise<string[]> {
  const streams = selectStreamsToRestore(job)
  const names = streams.map(({ name }) => name)
  const live = await listStreams(js)
  const { replaced = [], others = [] } = Object.groupBy(live, ({ config }) =>
    names.includes(config.name) ? 'replaced' : 'others',
  )
  requireCanRead(streams, js.version, 'the server')
  requireMode(job.options.mode, replaced)
  const nameOf = ({ config }: StreamInfo) => config.name
  requireInSafetyBackup(replaced.map(nameOf), selectStreams(job.config, live).map(nameOf), 'streams')
  for (const stream of streams) requireNoOverlap(stream, others)
  await requireSafeFollowers(js, job.config, createLastSequenceLookup(job.manifest, names))
  const kept = others.filter(({ config }) => !config.name.startsWith(JOURNAL_STREAM_PREFIX))
  await requireAccountLimits(js, await Array.fromAsync(streams, (stream) => readStoredStream(job, stream)), kept)
  await requireSpace(job.config.scratchDir ?? tmpdir(), streams)
  const consumers = await listLostConsumers(job, js, replaced.map(nameOf))
  return [
    ...describeFiles(
      'restart the clients of these consumers after the restore, or they miss messages without an error',
      consumers,
    ),
    ...describeFiles(
      'the safety backup lacks these offline streams, which the restore deletes',
      replaced.filter(isOffline).map(nameOf),
    ),
    ...describeFiles(
      'these offline streams may miss or repeat messages if they copy from a restored stream',
      kept.filter(isOffline).map(nameOf),
    ),
  ]
}

/**
 * Lists the live consumers that the recovery point does not have as durable consumers, such as the consumers of
 * key-value watchers. Their clients keep their own position, and wait there although the restore sets the stream's
 * sequence back.
 */
async function listLostConsumers(
  { manifest }: Pick<NatsRestoreJob, 'manifest'>,
  js: JetStream,
  streams: string[],
): Promise<string[]> {
  const names: string[] = []
  for (const stream of streams)
    for await (const consumer of listConsumerNames(js, stream)) names.push(`${stream}/${consumer}`)
  return names.filter((name) => !manifest.inventory?.[`consumer ${name}`])
}

function requireMode(mode: string | undefined, replaced: readonly StreamInfo[]): void {
  if (mode === 'upsert')
    throw errors.inputInvalid('Cannot use --mode upsert: a stream is always replaced as a whole', {
      object: 'mode',
      next: 'use --mode empty or --mode replace',
    })
  if (mode !== 'empty' || replaced.length === 0) return
  const names = replaced.map((info) => info.config.name)
  throw errors.sourceUnfit(`Cannot restore with --mode empty: the server already has ${names.join(', ')}`, {
    object: names[0],
    next: 'choose only missing streams with --part, or use --mode replace, which deletes the existing streams',
  })
}

/**
 * Throws if a subject of the stream to restore overlaps with a subject of another stream. The server would report the
 * overlap only after the live stream is deleted.
 */
function requireNoOverlap({ name, subjects }: StreamArtifacts, others: readonly StreamInfo[]): void {
  for (const { config } of others) {
    for (const subject of subjects) {
      const overlap = config.subjects?.find((other) => doSubjectsOverlap(subject, other))
      if (overlap === undefined) continue
      throw errors.sourceUnfit(
        `Cannot restore ${name}: its subject ${subject} overlaps with ${overlap} of ${config.name}, which is not restored`,
        {
          object: config.name,
          next: `change the subjects of ${config.name}, or delete it, then start the restore again`,
        },
      )
    }
  }
}
