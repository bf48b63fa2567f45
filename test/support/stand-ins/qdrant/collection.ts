/**
 * A collection. Its configuration is in a file. Each replica of each shard has its own points, which are in memory and
 * in a journal that is replayed at startup.
 */
import { hash } from 'node:crypto'
import { appendFileSync, existsSync, mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { replaceFile, wholeLines } from '../files.ts'
import { badInput, notFound } from './errors.ts'
import { valueAt } from './filter.ts'
import { parseJson, printJson } from './json.ts'
import type { Point, PointId, VectorParams, VectorsConfig } from './vectors.ts'

export type ShardKey = string | number | bigint
export interface Params extends VectorsConfig {
  shard_number: number
  replication_factor: number
  [name: string]: unknown
}
export interface Config {
  params: Params
  [section: string]: unknown
}
interface Index {
  data_type: string
  params?: Record<string, unknown>
}
export interface Shard {
  id: number
  key?: ShardKey
  /** The peers that hold a replica. */
  peers: number[]
}
export interface State {
  config: Config
  indexes: Record<string, Index>
  shards: Shard[]
}
interface Change {
  /** Removes all points first. */
  clear?: true
  upsert?: Point[]
  delete?: PointId[]
}
type Operation = Change & Pick<Shard, 'id' | 'peers'>
interface Replica {
  points: Map<PointId, Point>
  operations: number
  deadUntil: number
}

export const STATE_FILE = 'config.json'
export const LOG_FILE = 'points.ndjson'

export class Collection {
  readonly dir: string
  readonly state: State
  /** The time at which each rate limiter is full again. */
  readonly limiters = new Map<string, number>()
  private readonly replicas = new Map<string, Replica>()
  private rewritten = 0
  /** Updates that were acknowledged but not applied. Reads do not show them, and snapshots include them. */
  private readonly queue: Operation[] = []
  /**
   * How many queued updates are applied each time that a client reads the collection's info. If undefined, nothing is
   * queued.
   */
  queueRate: number | undefined

  /** Loads the collection from its directory. Throws if it is incomplete. */
  constructor(dir: string) {
    this.dir = dir
    this.state = parseJson(readFileSync(join(dir, STATE_FILE), 'utf8')) as State
    for (const line of wholeLines(join(dir, LOG_FILE))) this.apply(parseJson(line) as Operation)
    this.rewritten = 0
  }

  static create(dir: string, state: State): Collection {
    mkdirSync(dir, { recursive: true })
    writeFileSync(join(dir, LOG_FILE), '')
    replaceFile(join(dir, STATE_FILE), printJson(state))
    return new Collection(dir)
  }

  static isIn(dir: string): boolean {
    return existsSync(join(dir, STATE_FILE)) && existsSync(join(dir, LOG_FILE))
  }

  replica(shard: number, peer: number): Replica {
    const replica = this.replicas.get(`${shard}/${peer}`) ?? { points: new Map(), operations: 0, deadUntil: 0 }
    this.replicas.set(`${shard}/${peer}`, replica)
    return replica
  }

  stateOf(shard: number, peer: number): 'Active' | 'Dead' {
    return this.replica(shard, peer).deadUntil > Date.now() ? 'Dead' : 'Active'
  }

  /** Returns the shards of a shard key, or all shards. */
  select(key?: ShardKey | null): Shard[] {
    if (key === undefined || key === null) return this.state.shards
    const shards = this.state.shards.filter((shard) => shard.key === key)
    if (shards.length === 0) throw notFound(`Shard key ${printJson(key)} not found`)
    return shards
  }

  /**
   * Returns the shard that a write goes to. As on the real server, the choice depends on the IDs of the key's shards.
   */
  route(id: PointId, key?: ShardKey | null): Shard {
    if ((key ?? undefined) === undefined && this.state.config.params['sharding_method'] === 'custom')
      throw badInput('Shard key not specified')
    const weight = (shard: Shard) => hash('md5', `${shard.id} ${id}`)
    return this.select(key).reduce((best, shard) => (weight(shard) > weight(best) ? shard : best))
  }

  /** Returns the points of a shard that a node reads, preferring its own replica, and the number of deferred points. */
  read({ id, key, peers }: Shard, reader?: number): { points: (Point & { shard_key?: ShardKey })[]; deferred: number } {
    const peer = reader !== undefined && peers.includes(reader) ? reader : (peers[0] ?? 0)
    const all = [...this.replica(id, peer).points.values()]
    const points = all.slice(0, this.visibleLimit).map((point) => ({ ...point, shard_key: key }))
    return { points, deferred: all.length - points.length }
  }

  /**
   * Qdrant 1.19.0 defers the points beyond `indexing_threshold` until they are indexed. Indexing takes no time here, so
   * points are deferred only while the optimizers are off.
   */
  private get visibleLimit(): number | undefined {
    const { prevent_unoptimized, max_optimization_threads, indexing_threshold } = this.state.config[
      'optimizer_config'
    ] as Record<string, unknown>
    if (!prevent_unoptimized || max_optimization_threads !== 0) return undefined
    return Math.ceil(
      (Number(indexing_threshold) * 1024) / (4 * ((this.state.config.params.vectors as VectorParams).size ?? 1)),
    )
  }

  /** The number of points, including deferred points. */
  get size(): number {
    return this.state.shards.reduce((sum, { id, peers }) => sum + this.replica(id, peers[0] ?? 0).points.size, 0)
  }

  /** Appends a change of the given replicas to the journal, and applies it. */
  write({ id, peers }: Pick<Shard, 'id' | 'peers'>, change: Change): void {
    appendFileSync(join(this.dir, LOG_FILE), `${printJson({ id, peers, ...change })}\n`)
    this.apply({ id, peers, ...change })
  }

  /** Queues an update with `wait=false`. Any other update first applies the queue. */
  update({ id, peers }: Shard, change: Change, query: URLSearchParams): void {
    this.queue.push({ id, peers, ...change })
    if (this.queueRate === undefined || query.get('wait') === 'true') this.applyQueued(this.queue.length)
  }

  applyQueued(count = this.queueRate ?? 0): void {
    for (const operation of this.queue.splice(0, count)) this.write(operation, operation)
  }

  listQueued(shard?: number): Change[] {
    return this.queue.filter(({ id }) => id === (shard ?? id)).map(({ id: _, peers: __, ...change }) => change)
  }

  private apply({ id, peers, clear, upsert = [], delete: deleted = [] }: Operation): void {
    for (const peer of peers) {
      const replica = this.replica(id, peer)
      replica.operations += 1
      if (clear) replica.points.clear()
      for (const point of deleted) replica.points.delete(point)
      if (peer === peers[0]) this.rewritten += upsert.filter((point) => replica.points.has(point.id)).length
      for (const point of upsert) replica.points.set(point.id, point)
    }
  }

  setIndex(field: string, index: Index | undefined): void {
    if (index) this.state.indexes[field] = index
    else delete this.state.indexes[field]
    this.save()
  }

  save(): void {
    replaceFile(join(this.dir, STATE_FILE), printJson(this.state))
  }

  /** Like the real server, `points` counts an overwritten point twice until the next restart. */
  get payloadSchema(): Record<string, Index & { points: number }> {
    const schema = Object.entries(this.state.indexes).map(([field, index]) => {
      const points = this.state.shards.flatMap((shard) => this.read(shard).points)
      const having = points.filter(({ payload }) => valueAt(payload, field) !== undefined).length
      return [field, { ...index, points: having && having + this.rewritten }] as const
    })
    return Object.fromEntries(schema)
  }
}

export function compareIds(a: PointId, b: PointId): number {
  if (typeof a === 'string' || typeof b === 'string')
    return typeof a === typeof b ? (a < b ? -1 : 1) : typeof a === 'string' ? 1 : -1
  return a < b ? -1 : a > b ? 1 : 0
}
