/**
 * Takes a snapshot on the leader and stages it there under the recovery point's ID until it is uploaded.
 *
 * The snapshot is hard-linked if possible, so that the node's own cleanup cannot remove it. A cold backup also copies the store. Later
 * attempts reuse the staged files.
 */
import { createHash } from 'node:crypto'
import { join } from 'node:path'
import { z } from 'zod'
import { HoldfastError } from '../../core/errors.ts'
import type { CaptureRequest, DriverContext, Snapshot } from '../driver.ts'
import { infoOf, leaderOf, metricsOf } from './cluster.ts'
import type { RaftClusterConfig } from './config.ts'
import { differences, type Listed, listingScript, readListing } from './listing.ts'
import { doLongOn, doOn, freeOn, line, type Node, nodesOf, type Origin, readOn, stagesOf, unreachable, writeOn } from './node.ts'
import { paused, type Pausing, resumeOurs } from './pause.ts'
import { takeSnapshot, type Taken } from './take.ts'

const stageSchema = z.object({
  node: z.string(),
  name: z.string(),
  index: z.number(),
  entriesAtLeast: z.number(),
  entriesAtMost: z.number(),
  at: z.string(),
  cold: z.boolean(),
  pausedSeconds: z.number().optional(),
  pausedByOthers: z.boolean().optional(),
  /** Digest of the file listing. It uses SHA-256, because the nodes usually have no BLAKE3 program. */
  sha256: z.string(),
})
export type Stage = z.infer<typeof stageSchema>

export const stageOf = (node: Node, source: string, id: string): string => join(stagesOf(node, source), id)
export const filesIn = (stage: string): string => join(stage, 'files')
export const INFO = 'cluster-info.json'
const STAGE = 'stage.json'

export async function makeStage(origin: Origin, context: DriverContext, { id, kind }: CaptureRequest): Promise<Snapshot> {
  const { config } = origin
  const made = await findStage(origin, id, context.signal)
  if (made) return { node: made.node, at: made.at }
  await resumeOurs(origin, context)
  await removeOthers(origin, id, context.signal)
  const stage = kind === 'full' ? await cold(origin, context, id) : await keep(origin, context, id, await takeSnapshot(config, context))
  return { node: stage.node, at: stage.at }
}

/** Searches all reachable nodes for the staged snapshot of a recovery point. */
export async function findStage(origin: Origin, id: string, signal: AbortSignal): Promise<Stage | undefined> {
  for (const node of nodesOf(origin.config)) {
    if ((await unreachable(node, signal)) !== undefined) continue
    const text = await readOn(node, join(stageOf(node, origin.source, id), STAGE), signal)
    if (text !== undefined) return stageSchema.parse(JSON.parse(text))
  }
  return undefined
}

/** Removes a staged snapshot, and its parent directory if that is then empty. Idempotent. */
export async function removeStage(origin: Origin, id: string, signal: AbortSignal): Promise<void> {
  await sweep(origin, signal, (folder) => line('rm', '-rf', '--', join(folder, id)))
}

/** Removes snapshots that earlier backups left on nodes that were unreachable. This is safe because a source runs one backup at a time. */
const removeOthers = (origin: Origin, id: string, signal: AbortSignal): Promise<void> =>
  sweep(origin, signal, (folder) => `${line('find', folder, '-mindepth', '1', '-maxdepth', '1', '!', '-name', id)} -exec rm -rf -- {} +`)

/** Runs a cleanup script on each reachable node. The next backup cleans up the others. */
async function sweep({ config, source }: Origin, signal: AbortSignal, script: (folder: string) => string): Promise<void> {
  for (const node of nodesOf(config)) {
    if ((await unreachable(node, signal)) !== undefined) continue
    const folder = stagesOf(node, source)
    await doOn(node, `if [ -d ${line(folder)} ]; then ${script(folder)}; ${line('rmdir', '--', folder)} 2>/dev/null || true; fi`, {
      signal,
    })
  }
}

/** Stages a cold backup. Writes are paused only for the snapshot and the local copy, not for the upload. */
async function cold(origin: Origin, context: DriverContext, id: string): Promise<Stage> {
  const { config } = origin
  const { node } = await leaderOf(config, context.signal)
  await requireSpace(config, node, context.signal)
  return paused(origin, context, id, async (pausing) => {
    const taken = await takeSnapshot(config, context)
    const stage = await keep(origin, context, id, taken, pausing)
    await requireStillPaused(config, taken.node, context.signal)
    return stage
  })
}

async function requireSpace({ folders }: RaftClusterConfig, node: Node, signal: AbortSignal): Promise<void> {
  const store = join(node.dataDir, folders.store)
  const need = Number((await doOn(node, `du -sB1 ${line(store)} | cut -f1`, { signal })).trim())
  const free = await freeOn(node, signal)
  if (free > need) return
  throw new HoldfastError('SPACE_SHORT', `Cannot copy ${store} on ${node.name}: it needs ${need} bytes, and ${free} are free`, {
    object: node.name,
    next: 'free space next to dataDir, set asideDir to another folder on the same file system, or back up with --kind snapshot',
  })
}

async function requireStillPaused(config: RaftClusterConfig, node: Node, signal: AbortSignal): Promise<void> {
  if ((await metricsOf(config, node, signal))?.writesPaused === 1) return
  throw new HoldfastError('SOURCE_LOCKED', 'another program resumed the writes that were paused for this backup', {
    object: node.url,
    next: 'Holdfast tries again; find out who else runs commands.resume',
  })
}

async function keep(origin: Origin, context: DriverContext, id: string, taken: Taken, pausing?: Pausing): Promise<Stage> {
  const { config, source } = origin
  const { node, name, ...facts } = taken
  const { signal } = context
  const folder = stageOf(node, source, id)
  const files = filesIn(folder)
  const from = join(node.dataDir, config.folders.snapshots, name)
  const to = join(files, 'snapshots')
  context.onProgress({ phase: `keep ${name}` })
  await doLongOn(
    node,
    `${line('rm', '-rf', '--', files)}; ${line('mkdir', '-p', to)}; ${copy('-al', from, to)} 2>/dev/null || ${copy('-a', from, to)}`,
    { signal },
  )
  if (pausing) await copyStore(node, join(node.dataDir, config.folders.store), join(files, 'store'), signal)
  const listed = await listStage(node, folder, signal)
  await writeOn(node, join(folder, INFO), (await infoOf(config, node, signal)).text, signal)
  const stage: Stage = {
    node: node.name,
    name,
    ...facts,
    cold: pausing !== undefined,
    ...(pausing && { pausedSeconds: (performance.now() - pausing.since) / 1000, pausedByOthers: pausing.byOthers }),
    sha256: sumOf(listed),
  }
  // Write the record last, so that only a complete staging directory is reused.
  await writeOn(node, join(folder, STAGE), JSON.stringify(stage), signal)
  return stage
}

const copy = (how: string, from: string, to: string): string => line('cp', how, '--', from, to)

const TRIES = 3

/**
 * Copies the store and compares the copy. Retries on a difference, because a leader change writes an entry even while writes are paused.
 */
async function copyStore(node: Node, from: string, to: string, signal: AbortSignal): Promise<void> {
  let wrong: string[] = []
  for (let count = 0; count < TRIES; count += 1) {
    await doLongOn(node, `${line('rm', '-rf', '--', to)}; ${line('cp', '-a', '--reflink=auto', '--', from, to)}`, { signal })
    const [original, copied] = [await listOn(node, from, signal), await listOn(node, to, signal)]
    wrong = differences(original, copied)
    if (wrong.length === 0) return
  }
  throw new HoldfastError('SOURCE_LOCKED', `Cannot copy ${from} on ${node.name}: it changes although writes are paused: ${wrong[0]}`, {
    object: node.name,
    next: 'find out what writes there, or back up with --kind snapshot',
  })
}

export const listOn = async (node: Node, folder: string, signal: AbortSignal): Promise<Listed[]> =>
  readListing(await doLongOn(node, listingScript(folder), { signal }))

export const listStage = (node: Node, folder: string, signal: AbortSignal): Promise<Listed[]> => listOn(node, filesIn(folder), signal)

/** Returns the SHA-256 of a listing's names, sizes and checksums. */
export const sumOf = (listed: readonly Listed[]): string =>
  createHash('sha256')
    .update(JSON.stringify(listed.map(({ name, bytes, sha256 }) => [name, bytes, sha256])))
    .digest('hex')
