/** Verifies restored NATS streams against the manifest's inventory and runs user-defined checks. */
import { readFile } from 'node:fs/promises'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { VerificationCheck, Manifest } from '../../core/records.ts'
import type { DriverContext, RestoredInstance, UserDefinedCheck } from '../driver.ts'
import { compareStream } from './compare.ts'
import type { NatsSourceConfig } from './config.ts'
import { type JetStream, listStreams, streamInfo } from './jetstream.ts'
import { getStreamRecords } from './records.ts'
import { type StreamRestoreDetails, restoreDetailsPath } from './restore.ts'
import { startScratch, withScratch } from './server.ts'

export interface NatsVerifyOptions {
  depth: 'restore' | 'full'
  assertions: readonly UserDefinedCheck[]
}

export async function verify(
  config: NatsSourceConfig,
  context: DriverContext,
  manifest: Manifest,
  target: RestoredInstance,
  { depth, assertions }: NatsVerifyOptions,
): Promise<VerificationCheck[]> {
  const started = await checkServerStarts(config, context, target)
  if (!started.ok) return [started]
  return withScratch(target.dir, context.signal, async (js) => {
    const found = await checkStreams(js, context, manifest, target, depth)
    const own: VerificationCheck[] = []
    for (const assertion of assertions) own.push(await runUserCheck(js, context.signal, assertion))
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
  const assertions: VerificationCheck[] = []
  const restored: string[] = []
  for (const [name, { folder }] of Object.entries(getStreamRecords(manifest))) {
    const kept = await readRestoreDetails(dir, folder)
    if (!kept) continue
    restored.push(name)
    context.onProgress({ phase: `compare ${name}` })
    assertions.push(...(await compareStream({ js, context, inventory: manifest.inventory ?? {}, name, ...kept, depth, where: 'scratch' })))
  }
  const others = (await listStreams(js)).map((info) => info.config.name).filter((name) => !restored.includes(name))
  const none = 'none'
  return [...assertions, { name: 'no other streams', ok: others.length === 0, expected: none, actual: others.join(', ') || none }]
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
