/**
 * Routes for the snapshots of collections and shards. A snapshot is a tar of the configuration and the points of the
 * node's own replicas. It is stored in `snapshots/<collection>/` or its folder `shards/<id>/`, with its SHA-256 in a
 * `.checksum` file.
 */
import { createHash } from 'node:crypto'
import { createReadStream } from 'node:fs'
import { mkdir, readFile, readdir, realpath, rename, rm, stat, writeFile } from 'node:fs/promises'
import { basename, join, sep } from 'node:path'
import { pipeline } from 'node:stream/promises'
import { fileURLToPath } from 'node:url'
import { messageOf } from '../../../../src/core/errors.ts'
import { run } from '../../../../src/util/process/run.ts'
import { Collection, LOG_FILE, STATE_FILE } from './collection.ts'
import { badInput, badRequest, checksumMismatch, forbidden, internal, notFound } from './errors.ts'
import { printJson, reparse } from './json.ts'
import { ACCEPTED, type Request, type Routes, STREAMED } from './routing.ts'
import type { Storage } from './storage.ts'
import { receive } from './upload.ts'

/** The node that handles a request, and the collection or shard in its path. */
interface Target {
  storage: Storage
  peer: number
  name: string
  shard?: number
  folder: string
}

export function snapshotRoutes(storage: Storage, peer: number): Routes {
  const targetOf = ({ params: { collection: name = '', shard } }: Request): Target => {
    const folder = join(storage.snapshotsDir(peer), name, shard === undefined ? '' : `shards/${shard}`)
    return { storage, peer, name, shard: shard === undefined ? undefined : Number(shard), folder }
  }
  const routesAt = (path: string): Routes => ({
    [`GET ${path}`]: async (request) => {
      const target = targetOf(request)
      listLocalShards(target)
      const names = (await readdir(target.folder).catch(() => [])).filter((name) => name.endsWith('.snapshot'))
      return Promise.all(names.map((name) => describe(join(target.folder, name))))
    },
    [`POST ${path}`]: (request) => orAccepted(request, () => create(targetOf(request), request.fault)),
    [`POST ${path}/upload`]: (request) => upload(targetOf(request), request),
    [`GET ${path}/{snapshot}`]: async (request) => {
      const file = await existing(targetOf(request), request)
      // Like the real server, sends no Content-Length. Only the size and checksum reveal a truncated download.
      request.outgoing.writeHead(200, {
        'content-type': 'application/octet-stream',
        'content-disposition': `attachment; filename="${basename(file)}"`,
      })
      await pipeline(createReadStream(file), request.outgoing)
      return STREAMED
    },
    [`DELETE ${path}/{snapshot}`]: (request) =>
      orAccepted(request, async () => {
        const file = await existing(targetOf(request), request)
        await rm(file)
        await rm(`${file}.checksum`, { force: true })
        return true
      }),
  })
  return {
    ...routesAt('/collections/{collection}/snapshots'),
    ...routesAt('/collections/{collection}/shards/{shard}/snapshots'),
    'PUT /collections/{collection}/snapshots/recover': async (request) => {
      const { location, checksum, priority } = await request.body<{
        location: string
        checksum?: string
        priority?: string
      }>()
      return orAccepted(request, () =>
        withScratchFolder(storage, async (scratch) => {
          const file = location.startsWith('file:')
            ? await localFile(storage.snapshotsDir(peer), location)
            : await download(location, scratch)
          const actual = checksum ? await digestOf(file) : checksum
          if (checksum && actual !== checksum.toLowerCase()) throw checksumMismatch(actual ?? '', checksum)
          return recover(targetOf(request), file, priority)
        }),
      )
    },
  }
}

/** With `wait=false`, the work continues after the response and the client never learns the outcome. */
async function orAccepted(request: Request, work: () => Promise<unknown>): Promise<unknown> {
  if (request.query.get('wait') !== 'false') return work()
  work().catch((error) => process.stderr.write(`${request.incoming.url}: ${messageOf(error)}\n`))
  return ACCEPTED
}

async function withScratchFolder<T>(storage: Storage, work: (folder: string) => Promise<T>): Promise<T> {
  const scratch = await storage.scratchFolder('snapshot')
  return work(scratch).finally(() => rm(scratch, { recursive: true, force: true }))
}

/**
 * Returns the target's shards that have a replica on the node. Throws if the path names a shard that is missing or
 * remote.
 */
function listLocalShards({ storage, peer, name, shard }: Target) {
  const shards = storage.collection(name).state.shards.filter(({ id }) => id === (shard ?? id))
  const local = shards.filter(({ peers }) => peers.includes(peer))
  if (shard !== undefined && shards.length === 0) throw notFound(`shard ${shard} not found`)
  if (shard !== undefined && local.length === 0) throw badInput(`Shard ${shard} is not a local shard`)
  return local
}

function create(target: Target, fault: Request['fault']) {
  const { storage, peer, name, shard, folder } = target
  return withScratchFolder(storage, async (scratch) => {
    // Copy synchronously, so that no write can interleave and the snapshot is consistent.
    const source = storage.collection(name)
    const local = listLocalShards(target)
    const shards = (shard === undefined ? source.state.shards : local).map((one) => ({
      ...one,
      peers: local.includes(one) ? [0] : [],
    }))
    const copy = Collection.create(scratch, { ...source.state, shards })
    for (const { id } of local)
      copy.write({ id, peers: [0] }, { upsert: [...source.replica(id, peer).points.values()] })
    for (const { id } of local) for (const change of source.listQueued(id)) copy.write({ id, peers: [0] }, change)
    const made = join(scratch, 'made')
    await run({ program: 'tar', args: ['--blocking-factor=1', '-cf', made, '-C', scratch, STATE_FILE, LOG_FILE] })
    const time = new Date(fault?.snapshotTime ?? Date.now()).toISOString().slice(0, 19).replace(/[T:]/g, '-')
    const file = join(folder, `${name}-${shard === undefined ? peer : `shard-${shard}`}-${time}.snapshot`)
    await mkdir(folder, { recursive: true })
    await writeFile(`${file}.checksum`, fault?.wrongChecksum ? '0'.repeat(64) : await digestOf(made))
    await rename(made, file)
    return describe(file)
  })
}

/** Qdrant 1.19.0 lists an uploaded snapshot without the field `checksum`. */
async function describe(file: string) {
  const { size, mtime } = await stat(file)
  const checksum = await readFile(`${file}.checksum`, 'utf8').catch(() => undefined)
  return { name: basename(file), creation_time: mtime.toISOString().slice(0, 19), size, checksum }
}

/**
 * The uploaded snapshot of a collection remains among its snapshots, even if the recovery fails. That of a shard does
 * not.
 */
function upload(target: Target, request: Request): Promise<unknown> {
  target.storage.checkName(target.name)
  const priority = request.query.get('priority') ?? undefined
  return withScratchFolder(target.storage, async (scratch) => {
    const { path, name, digest } = await receive(request.incoming, scratch)
    const wanted = request.query.get('checksum')
    if (wanted && wanted.toLowerCase() !== digest) throw checksumMismatch(digest, wanted)
    if (target.shard !== undefined) return recover(target, path, priority)
    await mkdir(target.folder, { recursive: true })
    await rename(path, join(target.folder, name))
    return orAccepted(request, () => recover(target, join(target.folder, name), priority))
  })
}

function recover(target: Target, file: string, priority = 'replica'): Promise<boolean> {
  return withScratchFolder(target.storage, async (scratch) => {
    // The text of Qdrant 1.19.0 for a truncated archive.
    const malformed = internal('File IO error: Malformed tar archive, reached unknown entry')
    await run({ program: 'tar', args: ['-xf', file, '-C', scratch] }).catch(() => Promise.reject(malformed))
    if (!Collection.isIn(scratch)) throw malformed
    const snapshot = new Collection(scratch)
    if (target.shard === undefined) recoverCollection(target, snapshot, priority)
    else recoverShard(target, target.shard, snapshot, snapshot.state.shards[0]?.id ?? 0, priority)
    return true
  })
}

/**
 * As observed on Qdrant 1.19.0:
 * - An existing collection gets the points and indexes, and keeps its settings.
 * - A new collection has no `read_fan_out_factor`. It has no shard keys either, so the points of such shards are
 *   dropped without an error.
 * - If the snapshot lacks a shard, a standalone server responds with 500, and a cluster leaves the shard empty.
 */
function recoverCollection(target: Target, snapshot: Collection, priority: string): void {
  const { storage, name } = target
  const { config, indexes, shards } = snapshot.state
  const missing = shards.find(({ peers }) => peers.length === 0)
  if (missing && !storage.isDistributed)
    throw internal(`Can't restore snapshot in local mode with missing data at shard: ${missing.id}`)
  const { read_fan_out_factor: _, read_fan_out_delay_ms: __, ...params } = config.params
  if (!storage.collections.has(name)) storage.create(name, { ...config, params })
  const collection = storage.collection(name)
  const [present, wanted] = [collection.state.config.params, params].map(({ vectors, shard_number }) =>
    printJson({ vectors, shard_number }),
  )
  if (present !== wanted)
    throw badInput(`Snapshot is not compatible with existing collection: Collection: ${present} Snapshot: ${wanted}`)
  for (const [field, index] of Object.entries(indexes)) collection.setIndex(field, index)
  for (const { id } of collection.state.shards)
    if (shards.some((shard) => shard.id === id && shard.peers.length > 0))
      recoverShard(target, id, snapshot, id, priority)
}

const DEAD_MS = 2000

/**
 * With the priority `snapshot`, Qdrant 1.19.0 reports the other replicas as Dead for some seconds, until it has copied
 * the shard to them.
 */
function recoverShard(
  { storage, name, peer }: Target,
  id: number,
  snapshot: Collection,
  sourceId: number,
  priority: string,
): void {
  const collection = storage.collection(name)
  const shard = collection.state.shards.find((one) => one.id === id)
  if (!shard) throw notFound(`shard ${id} not found`)
  const others = shard.peers.filter((other) => other !== peer)
  if (!shard.peers.includes(peer)) shard.peers.push(peer)
  collection.save()
  const source = priority === 'replica' && others[0] ? collection.replica(id, others[0]) : snapshot.replica(sourceId, 0)
  const upsert = [...source.points.values()].map((point) => ({ ...point, payload: reparse(point.payload) }))
  collection.write({ id, peers: priority === 'snapshot' ? shard.peers : [peer] }, { clear: true, upsert })
  if (priority === 'snapshot')
    for (const other of others) collection.replica(id, other).deadUntil = Date.now() + DEAD_MS
}

/** Qdrant 1.19.0 allows recovery from an HTTP address by default. */
async function download(location: string, folder: string): Promise<string> {
  const response = await fetch(location).catch((error: unknown) =>
    Promise.reject(internal(`Http request error: ${messageOf(error)}`)),
  )
  if (!response.ok) throw badInput(`Failed to download snapshot from ${location}: status - ${response.status}`)
  await writeFile(join(folder, 'download'), Buffer.from(await response.arrayBuffer()))
  return join(folder, 'download')
}

/** Resolves a `file:` URL. Rejects paths and symlinks that lead outside the snapshots directory. */
async function localFile(snapshotsDir: string, location: string): Promise<string> {
  const path = fileURLToPath(location)
  const file = await realpath(path).catch(() => {
    throw path.startsWith(snapshotsDir + sep) ? badRequest(`Snapshot file "${path}" does not exist`) : outside(path)
  })
  if (!file.startsWith((await realpath(snapshotsDir)) + sep)) throw outside(path)
  return file
}

const outside = (path: string) => forbidden(`snapshot file "${path}" is not inside of the snapshots directory`)

async function existing(target: Target, { params }: Request): Promise<string> {
  listLocalShards(target)
  const name = params['snapshot'] ?? ''
  const file = join(target.folder, basename(name))
  if (!(await stat(file).catch(() => undefined))?.isFile()) throw notFound(`Snapshot ${name} not found`)
  return file
}

async function digestOf(file: string): Promise<string> {
  const hash = createHash('sha256')
  await pipeline(createReadStream(file), hash)
  return hash.digest('hex')
}
