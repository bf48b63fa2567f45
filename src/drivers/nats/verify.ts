/** Verifies restored NATS streams against the manifest's inventory and runs user-defined checks. */
import { readFile } from 'node:fs/promises'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { Inventory, Manifest, VerificationCheck } from '../../core/records.ts'
import { until } from '../../process/wait.ts'
import type { RestoredInstance, UserDefinedCheck } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { NatsSourceConfig } from './config.ts'
import {
  averageMessageBytes,
  configDigest,
  consumerDigest,
  digestJson,
  digestStreamContent,
  digestSubjects,
  getFirstSequence,
  isInRanges,
  type SequenceRange,
  type StreamFacts,
} from './inventory.ts'
import {
  type ConsumerInfo,
  findStream,
  type JetStream,
  listConsumers,
  listStreams,
  streamInfo,
  type StreamInfo,
  type StreamState,
} from './client.ts'
import { getStreamRecords } from './artifacts.ts'
import { type StreamRestoreDetails, restoreDetailsPath } from './restore.ts'
import { startScratch, withScratch } from './scratch.ts'

export interface NatsVerifyOptions {
  depth: 'restore' | 'full'
  checks: readonly UserDefinedCheck[]
}

export async function verify(
  config: NatsSourceConfig,
  context: DriverContext,
  manifest: Manifest,
  target: RestoredInstance,
  { depth, checks }: NatsVerifyOptions,
): Promise<VerificationCheck[]> {
  const started = await checkServerStarts(config, context, target)
  if (!started.ok) return [started]
  return withScratch(target.dir, context.signal, async (js) => {
    const found = await checkStreams(js, context, manifest, target, depth)
    const own: VerificationCheck[] = []
    for (const check of checks) own.push(await runUserCheck(js, context.signal, check))
    return [started, ...found, ...own]
  })
}

async function checkServerStarts(
  config: NatsSourceConfig,
  { signal }: DriverContext,
  { dir }: RestoredInstance,
): Promise<VerificationCheck> {
  const expected = 'answers'
  try {
    await startScratch(config.programs.server, dir, signal)
    return { name: 'engine', ok: true, expected, actual: expected }
  } catch (error) {
    if (signal.aborted) throw error
    return { name: 'engine', ok: false, expected, actual: messageOf(error) }
  }
}

/** Compares each restored stream and checks that no others exist. Skips streams that were not selected for the restore. */
async function checkStreams(
  js: JetStream,
  context: DriverContext,
  manifest: Manifest,
  { dir }: RestoredInstance,
  depth: 'restore' | 'full',
): Promise<VerificationCheck[]> {
  const checks: VerificationCheck[] = []
  const restored: string[] = []
  for (const [name, { folder }] of Object.entries(getStreamRecords(manifest))) {
    const kept = await readRestoreDetails(dir, folder)
    if (!kept) continue
    restored.push(name)
    context.onProgress({ phase: `compare ${name}` })
    checks.push(...(await compareStream({ js, context, inventory: manifest.inventory ?? {}, name, ...kept, depth, where: 'scratch' })))
  }
  const others = (await listStreams(js)).map((info) => info.config.name).filter((name) => !restored.includes(name))
  const none = 'none'
  return [...checks, { name: 'no other streams', ok: others.length === 0, expected: none, actual: others.join(', ') || none }]
}

async function readRestoreDetails(dir: string, folder: string): Promise<StreamRestoreDetails | undefined> {
  const text = await readFile(restoreDetailsPath(dir, folder), 'utf8').catch((error: NodeJS.ErrnoException) => {
    if (error.code === 'ENOENT') return undefined
    throw error
  })
  return text === undefined ? undefined : (JSON.parse(text) as StreamRestoreDetails)
}

/** Runs a user-defined check. An API error fails the check and is not thrown. */
async function runUserCheck(js: JetStream, signal: AbortSignal, { name, ...question }: UserDefinedCheck): Promise<VerificationCheck> {
  const {
    stream,
    subject = '>',
    atLeast = 1,
    contains,
  } = question as { stream: string; subject?: string; atLeast?: number; contains?: string }
  const expected = `${atLeast} messages or more${contains === undefined ? '' : `, the newest with ${JSON.stringify(contains)}`}`
  try {
    const count = await countMessages(js, stream, subject)
    if (contains === undefined || count === 0)
      return { name, ok: count >= atLeast && contains === undefined, expected, actual: `${count} messages` }
    const newest = await js.ask<{ message: { data?: string } }>(`STREAM.MSG.GET.${stream}`, { last_by_subj: subject })
    const text = Buffer.from(newest.message.data ?? '', 'base64').toString('utf8')
    const ok = count >= atLeast && text.includes(contains)
    return { name, ok, expected, actual: `${count} messages, the newest ${JSON.stringify(text.slice(0, 200))}` }
  } catch (error) {
    if (signal.aborted || !(error instanceof HoldfastError)) throw error
    return { name, ok: false, expected, actual: error.message }
  }
}

async function countMessages(js: JetStream, stream: string, subject: string): Promise<number> {
  let count = 0
  let seen = 0
  for (;;) {
    const { state } = await streamInfo(js, stream, { subjects_filter: subject, offset: seen })
    const page = Object.values(state.subjects ?? {})
    count += page.reduce((sum, messages) => sum + messages, 0)
    seen += page.length
    if (page.length === 0 || seen % 100_000 !== 0) return count
  }
}

export interface StreamComparison {
  js: JetStream
  context: DriverContext
  inventory: Inventory
  name: string
  compared?: SequenceRange[] | undefined
  /** Consumers that were recreated from their records. They start at their ack floor. */
  added: readonly string[]
  /** Configuration fields that the restore changed on purpose. */
  changed?: readonly string[]
  depth: 'restore' | 'full'
  where: 'scratch' | 'live'
  /** True for a mirror, which may already be fetching new messages from its origin. */
  growing?: boolean
}

const checkEqual = (name: string, expected: string, actual: string): VerificationCheck => ({
  name,
  ok: expected === actual,
  expected,
  actual,
})

/** Compares a restored stream with the inventory. Returns checks for its state, configuration, consumers and, at depth `full`, content. */
export async function compareStream(comparison: StreamComparison): Promise<VerificationCheck[]> {
  const { js, inventory, name, depth } = comparison
  const facts = inventory[`stream ${name}`] ?? {}
  const found = await findStream(js, name)
  if (!found) return [{ name: `stream ${name}`, ok: false, expected: `${facts['messages']} messages`, actual: 'missing' }]
  const info = await streamInfo(js, name, { deleted_details: facts['deletedDigest'] !== undefined })
  return [
    await checkStreamState(comparison, facts, info),
    checkEqual(
      `config ${name}`,
      `${facts['config']}${describeChangedFields(comparison)}`,
      `${configDigest(info.config)}${describeChangedFields(comparison)}`,
    ),
    ...(await checkConsumers(comparison)),
    ...(depth === 'full' && facts['content'] !== undefined ? [await checkContent(comparison, facts, info.state)] : []),
  ]
}

const describeChangedFields = ({ changed = [] }: StreamComparison): string =>
  changed.length > 0 ? `, apart from ${changed.join(', ')}` : ''

interface Bounds {
  what: string
  least: number
  most: number
  actual: number
}

async function checkStreamState(
  { js, name, growing }: StreamComparison,
  facts: StreamFacts,
  { state }: StreamInfo,
): Promise<VerificationCheck> {
  const number = (fact: string, otherwise: string) => Number(facts[fact] ?? facts[otherwise])
  const most = (bound: number) => (growing ? Number.POSITIVE_INFINITY : bound)
  const bounds: Bounds[] = [
    {
      what: 'messages',
      least: number('messagesAtLeast', 'messages'),
      most: most(number('messagesUpTo', 'messages')),
      actual: state.messages,
    },
    { what: 'first', least: Number(facts['firstSeq']), most: number('firstSeqUpTo', 'firstSeq'), actual: getFirstSequence(state) },
    { what: 'last', least: Number(facts['lastSeq']), most: most(number('lastSeqUpTo', 'lastSeq')), actual: state.last_seq },
  ]
  const exactly = (what: string, actual: string | number) =>
    facts[what] === undefined || growing ? [] : [{ what, expected: facts[what], actual }]
  const subjects = facts['subjectsDigest'] === undefined ? undefined : await digestSubjects(js, name)
  const equal = [
    ...exactly('bytes', state.bytes),
    ...exactly('deleted', state.num_deleted ?? 0),
    ...exactly('deletedDigest', digestJson(state.deleted ?? [])),
    ...exactly('subjects', subjects?.count ?? 0),
    ...exactly('subjectsDigest', subjects?.digest ?? ''),
  ]
  return {
    name: `stream ${name}`,
    ok: bounds.every((one) => one.actual >= one.least && one.actual <= one.most) && equal.every((one) => one.expected === one.actual),
    expected: [
      ...bounds.map(({ what, least, most: upTo }) => `${what} ${formatRange(least, upTo)}`),
      ...equal.map((one) => `${one.what} ${one.expected}`),
    ].join(', '),
    actual: [...bounds, ...equal].map(({ what, actual }) => `${what} ${actual}`).join(', '),
  }
}

const formatRange = (least: number, most: number): string =>
  least === most ? `${least}` : most === Number.POSITIVE_INFINITY ? `${least} or more` : `${least} to ${most}`

async function checkContent(
  { js, context, name, compared }: StreamComparison,
  facts: StreamFacts,
  state: StreamState,
): Promise<VerificationCheck> {
  const content = await digestStreamContent(js, {
    stream: name,
    first: Number(facts['firstSeq']),
    last: Number(facts['lastSeq']),
    averageBytes: averageMessageBytes(state),
    ...(compared && { only: (seq: number) => isInRanges(compared, seq) }),
    signal: context.signal,
    onMessages: (parts) => context.onProgress({ phase: `content of ${name}`, parts }),
  })
  return checkEqual(
    `content ${name}`,
    `${facts['contentMessages']} messages, digest ${facts['content']}`,
    `${content.messages} messages, digest ${content.digest}`,
  )
}

/** How long to wait for consumer states to match. In a cluster, consumers report no state for a moment after a restore. */
const SETTLED_MS = { scratch: 1_000, live: 10_000 }

async function checkConsumers({ js, context, inventory, name, added, where }: StreamComparison): Promise<VerificationCheck[]> {
  const prefix = `consumer ${name}/`
  const expected = Object.entries(inventory).filter(([key]) => key.startsWith(prefix))
  const runChecks = async () => {
    const found = new Map((await listConsumers(js, name)).map((consumer) => [consumer.name, consumer]))
    return expected.map(([key, facts]) => {
      const consumer = key.slice(prefix.length)
      return checkConsumer(key, facts, found.get(consumer), added.includes(consumer))
    })
  }
  let latest: VerificationCheck[] = []
  const settled = async () => {
    latest = await runChecks()
    return latest.every(({ ok }) => ok)
  }
  await until(settled, { timeoutMs: SETTLED_MS[where], everyMs: 200, what: `the consumers of ${name}`, signal: context.signal }).catch(
    (error: unknown) => {
      if (context.signal.aborted) throw error
    },
  )
  return latest
}

function checkConsumer(name: string, facts: StreamFacts, found: ConsumerInfo | undefined, added: boolean): VerificationCheck {
  const recorded = Number(facts['ackFloor'])
  const floorUpTo = Number(facts['ackFloorUpTo'] ?? recorded)
  // A recreated consumer is at its start position. A cluster reports no ack floor for it until the first acknowledgement.
  const [floor, delivered] = added ? [0, recorded] : [recorded, Number(facts['delivered'])]
  const deliveredUpTo = Number(facts['deliveredUpTo'] ?? facts['delivered'])
  const expected = `acknowledged to ${formatRange(floor, floorUpTo)}, delivered to ${formatRange(delivered, deliveredUpTo)}, config ${facts['config']}`
  if (!found) return { name, ok: false, expected, actual: 'missing' }
  const at = { floor: found.ack_floor.stream_seq, delivered: found.delivered.stream_seq, config: consumerDigest(found.config) }
  const ok =
    at.floor >= floor &&
    at.floor <= floorUpTo &&
    at.delivered >= delivered &&
    at.delivered <= deliveredUpTo &&
    at.config === facts['config']
  const again = added ? ', created from its record, because the snapshot does not have it' : ''
  return { name, ok, expected, actual: `acknowledged to ${at.floor}, delivered to ${at.delivered}, config ${at.config}${again}` }
}
