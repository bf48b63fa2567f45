/** Verifies restored NATS streams against the manifest's inventory and runs user-defined checks. */
import { readFile } from 'node:fs/promises'
import { HoldfastError } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { Manifest, VerificationCheck } from '../../core/records/schemas.ts'
import { becomesTrue } from '../../util/concurrency/wait.ts'
import type { VerifyJob } from '../../driver-kit/job.ts'
import { equalCheck, type Facts, runCheck } from '../../driver-kit/checks.ts'
import {
  type ConsumerInfo,
  findMessage,
  findStream,
  type JetStream,
  listConsumers,
  listStreams,
  listSubjects,
  type StreamState,
  streamInfo,
} from './client.ts'
import type { NatsSourceConfig } from './config.ts'
import {
  configDigest,
  consumerDigest,
  digestJson,
  digestStreamContent,
  digestSubjects,
  getFirstSequence,
} from './inventory.ts'
import { checkObjects, isObjectStore } from './object-store.ts'
import { type RestoredStream, restoredStreamsPath } from './restore.ts'
import { ensureScratch, withScratch } from './scratch.ts'

type MessageCheck = NatsSourceConfig['verify']['checks'][number] & { name: string }

export async function verify(job: Omit<VerifyJob<NatsSourceConfig>, 'instance'>): Promise<VerificationCheck[]> {
  const engine = await runCheck(job, 'engine', 'engine', 'answers', () =>
    ensureScratch(job, job.config.programs.server).then(() => 'answers'),
  )
  if (!engine.ok) return [engine]
  const restored = JSON.parse(await readFile(restoredStreamsPath(job.dir), 'utf8')) as RestoredStream[]
  return withScratch(job, async (js) => {
    const checks = [engine]
    for (const stream of restored) {
      job.onProgress({ phase: `compare ${stream.name}` })
      checks.push(...(await compareStream(job, js, stream, { depth: job.depth, settleMs: 1_000 })))
      if (isObjectStore(stream.name) && (await findStream(js, stream.name)))
        checks.push(await checkObjects(job, js, stream.name, stream.unreadableObjects))
    }
    const expected = new Set(restored.map(({ name }) => name))
    const others = (await listStreams(js)).map((info) => info.config.name).filter((name) => !expected.has(name))
    checks.push({
      id: 'no-other-streams',
      name: 'no other streams',
      ok: others.length === 0,
      expected: 'none',
      actual: others.join(', ') || 'none',
    })
    for (const check of job.checks)
      checks.push({ ...(await runUserCheck(job, js, check as MessageCheck)), object: check.name })
    return checks
  })
}

/** Runs a user-defined check. An API error fails the check and is not thrown. */
async function runUserCheck({ signal }: DriverContext, js: JetStream, check: MessageCheck): Promise<VerificationCheck> {
  const { name, stream, subject = '>', atLeast = 1, contains } = check
  const expected = `${atLeast} messages or more${contains === undefined ? '' : `, the newest with ${JSON.stringify(contains)}`}`
  try {
    let count = 0
    for await (const [, messages] of listSubjects(js, stream, subject)) count += messages
    if (contains === undefined || count === 0)
      return {
        id: 'user-check',
        name,
        ok: count >= atLeast && contains === undefined,
        expected,
        actual: `${count} messages`,
      }
    const newest = await findMessage(js, stream, { last_by_subj: subject })
    // The result is stored without encryption, so it does not quote the message.
    const isFound = Buffer.from(newest?.data ?? '', 'base64').includes(contains)
    return {
      id: 'user-check',
      name,
      ok: count >= atLeast && isFound,
      expected,
      actual: `${count} messages, the newest ${isFound ? 'with' : 'without'} that text`,
    }
  } catch (error) {
    if (signal.aborted || !(error instanceof HoldfastError)) throw error
    return { id: 'user-check', name, ok: false, expected, actual: error.message }
  }
}

/**
 * Compares a restored stream with the inventory. Returns checks for its state, configuration, consumers and, at depth
 * `full`, content.
 *
 * @param settleMs - How long to wait for consumer states to match. In a cluster, consumers report no state for a moment
 *   after a restore.
 */
export async function compareStream(
  job: DriverContext & { manifest: Manifest },
  js: JetStream,
  { name, recreated, changed = [], compared, subjects }: RestoredStream,
  { depth, settleMs }: { depth: 'restore' | 'full'; settleMs: number },
): Promise<VerificationCheck[]> {
  const { inventory = {} } = job.manifest
  const facts = inventory[`stream ${name}`] ?? {}
  if (!(await findStream(js, name)))
    return [{ ...equalCheck('stream', `stream ${name}`, `${facts['messages']} messages`, 'missing'), object: name }]
  const { config, state } = await streamInfo(js, name, { deleted_details: facts['deletedDigest'] !== undefined })
  const exceptions = changed.length > 0 ? `, apart from ${changed.join(', ')}` : ''
  const checks = [
    // On the live server, due schedules add and remove messages at once. The exact comparison ran on the scratch
    // server, which has none.
    config['allow_msg_schedules']
      ? rangeCheck(`last sequence of ${name}`, state.last_seq, facts['lastSeq'], Number.POSITIVE_INFINITY)
      : await checkStreamState(js, name, facts, state, config.mirror !== undefined, subjects),
    {
      ...equalCheck(
        'stream-config',
        `config ${name}`,
        `${facts['config']}${exceptions}`,
        `${configDigest(config)}${exceptions}`,
      ),
      object: name,
    },
  ]

  const prefix = `consumer ${name}/`
  const recorded = Object.entries(inventory).filter(([key]) => key.startsWith(prefix))
  const checkConsumers = async () => {
    const consumers = new Map(
      (await listConsumers(js, name)).map((consumer) => [`${prefix}${consumer.name}`, consumer]),
    )
    return recorded.map(([key, expected]) => checkConsumer(key, expected, consumers.get(key), recreated, state))
  }
  const haveSettled = async () => (await checkConsumers()).every(({ ok }) => ok)
  await becomesTrue(haveSettled, {
    timeoutMs: settleMs,
    everyMs: 200,
    label: `the consumers of ${name}`,
    signal: job.signal,
  })
  checks.push(...(await checkConsumers()))

  if (depth !== 'full' || facts['content'] === undefined) return checks
  const range = { ...state, first_seq: Number(facts['firstSeq']), last_seq: Number(facts['lastSeq']) }
  const { messages, digest } = await digestStreamContent(job, js, name, range, compared)
  const expected = `${facts['contentMessages']} messages, digest ${facts['content']}`
  return [
    ...checks,
    { ...equalCheck('contents', `content ${name}`, expected, `${messages} messages, digest ${digest}`), object: name },
  ]
}

/**
 * Compares a restored stream's message count, sequence numbers, size and subjects with the values recorded at backup
 * time. A mirror stream may have grown since the restore, so it only needs to include the recorded range of messages.
 */
async function checkStreamState(
  js: JetStream,
  name: string,
  facts: Facts,
  state: StreamState,
  isMirror: boolean,
  required?: string[],
) {
  const upperBound = (fact: string) => (isMirror ? Number.POSITIVE_INFINITY : (facts[`${fact}UpTo`] ?? facts[fact]))
  const subjects = facts['subjectsDigest'] === undefined ? undefined : await digestSubjects(js, name)
  const exact = {
    bytes: state.bytes,
    deleted: state.num_deleted ?? 0,
    deletedDigest: digestJson(state.deleted?.filter((seq) => seq > 0) ?? []),
    subjects: subjects?.count ?? 0,
    subjectsDigest: subjects?.digest ?? '',
  }
  const recorded = Object.entries(exact).filter(([fact]) => !isMirror && facts[fact] !== undefined)
  const missing = new Set(required)
  if (required) for await (const [subject] of listSubjects(js, name, '>')) missing.delete(subject)
  return combineChecks('stream', name, `stream ${name}`, [
    rangeCheck('messages', state.messages, facts['messagesAtLeast'] ?? facts['messages'], upperBound('messages')),
    rangeCheck('first', getFirstSequence(state), facts['firstSeq'], facts['firstSeqUpTo'] ?? facts['firstSeq']),
    rangeCheck('last', state.last_seq, facts['lastSeq'], upperBound('lastSeq')),
    ...recorded.map(([fact, actual]) => equalCheck('fact', fact, String(facts[fact]), actual)),
    ...(required ? [equalCheck('fact', 'missing subjects', 0, missing.size)] : []),
  ])
}

function checkConsumer(
  name: string,
  facts: Facts,
  consumer: ConsumerInfo | undefined,
  recreated: string[],
  state: StreamState,
): VerificationCheck {
  const { ackFloor, delivered, ackFloorUpTo = ackFloor, deliveredUpTo = delivered, config } = facts
  if (!consumer)
    return {
      ...equalCheck(
        'consumer',
        name,
        `acknowledged to ${ackFloor}, delivered to ${delivered}, config ${config}`,
        'missing',
      ),
      object: name,
    }
  // A recreated consumer is at its start position. A cluster reports no ack floor for it until the first
  // acknowledgement.
  const isRecreated = recreated.includes(consumer.name)
  // A restore moves a consumer past the deleted messages at the start of the stream, which skips nothing.
  const orStreamStart = (position?: string | number) => Math.max(Number(position), state.first_seq - 1)
  const check = combineChecks('consumer', name, name, [
    rangeCheck(
      'acknowledged to',
      consumer.ack_floor.stream_seq,
      isRecreated ? 0 : ackFloor,
      orStreamStart(ackFloorUpTo),
    ),
    rangeCheck(
      'delivered to',
      consumer.delivered.stream_seq,
      isRecreated ? ackFloor : delivered,
      orStreamStart(deliveredUpTo),
    ),
    equalCheck('fact', 'config', String(config), consumerDigest(consumer.config)),
  ])
  return isRecreated
    ? { ...check, actual: `${check.actual}, recreated because the snapshot lacks this consumer` }
    : check
}

function rangeCheck(name: string, actual: number, least?: string | number, most?: string | number): VerificationCheck {
  const range = most === Number.POSITIVE_INFINITY ? `${least} or more` : `${least} to ${most}`
  return {
    id: 'fact',
    name,
    ok: actual >= Number(least) && actual <= Number(most),
    expected: least === most ? `${least}` : range,
    actual: `${actual}`,
  }
}

const combineChecks = (id: string, object: string, name: string, parts: VerificationCheck[]): VerificationCheck => ({
  id,
  object,
  name,
  ok: parts.every(({ ok }) => ok),
  expected: parts.map((part) => `${part.name} ${part.expected}`).join(', '),
  actual: parts.map((part) => `${part.name} ${part.actual}`).join(', '),
})
