/** The server's persistent data: collections, aliases and snapshots. Reloaded at startup. */
import { existsSync, mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { mkdtemp } from 'node:fs/promises'
import { join } from 'node:path'
import { replaceFile } from '../files.ts'
import { Collection, type Config } from './collection.ts'
import { badInput, exists, notFound } from './errors.ts'

export class Storage {
  /** The ID of each node. Unique per server. */
  readonly peers: number[]
  /** True in cluster mode, which a single node can also run in. */
  readonly isDistributed: boolean
  readonly aliases: Map<string, string>
  readonly collections = new Map<string, Collection>()
  /** Deleted collections that a node lists once more, by peer. The first node never lags. */
  readonly lagging = new Map<number, string[]>()
  private readonly dir: string

  /** @param nodes - The number of nodes of the cluster, or 0 for a standalone server. */
  constructor(dir: string, nodes: number) {
    this.dir = dir
    this.isDistributed = nodes > 0
    for (const folder of ['collections', 'snapshots']) mkdirSync(join(dir, folder), { recursive: true })
    // Remove temporary files left by a killed server.
    rmSync(join(dir, 'tmp'), { recursive: true, force: true })
    mkdirSync(join(dir, 'tmp'))
    const peer = join(dir, 'raft_state.json')
    if (!existsSync(peer)) writeFileSync(peer, JSON.stringify({ peer_id: Math.floor(Math.random() * 2 ** 50) }))
    const { peer_id } = JSON.parse(readFileSync(peer, 'utf8')) as { peer_id: number }
    this.peers = Array.from({ length: nodes || 1 }, (_, index) => peer_id + index)
    this.aliases = new Map(
      Object.entries(existsSync(this.aliasFile) ? JSON.parse(readFileSync(this.aliasFile, 'utf8')) : {}),
    )
    // Skip collections that a killed server left incomplete. Their creation was never acknowledged.
    const names = readdirSync(join(dir, 'collections')).filter((name) => Collection.isIn(this.folderOf(name)))
    for (const name of names) this.collections.set(name, new Collection(this.folderOf(name)))
  }

  private get aliasFile(): string {
    return join(this.dir, 'aliases.json')
  }

  private folderOf(name: string): string {
    return join(this.dir, 'collections', name)
  }

  snapshotsDir(peer: number): string {
    return join(this.dir, peer === this.peers[0] ? 'snapshots' : `snapshots-${peer}`)
  }

  scratchFolder(purpose: string): Promise<string> {
    return mkdtemp(join(this.dir, 'tmp', `${purpose}-`))
  }

  /** Finds a collection by name or alias. */
  collection(name: string): Collection {
    const found = this.collections.get(this.aliases.get(name) ?? name)
    if (!found) throw notFound(`Collection \`${name}\` doesn't exist!`)
    return found
  }

  create(name: string, config: Config): void {
    if (this.collections.has(name)) throw exists(`Collection \`${name}\` already exists!`)
    this.checkName(name)
    const { sharding_method, shard_number, replication_factor } = config.params
    const length = sharding_method === 'custom' ? 0 : shard_number
    // The first shard is not on the first node, so that a client cannot rely on that.
    const shards = Array.from({ length }, (_, id) => ({
      id,
      peers: placeReplicas(this.peers, id + 1, replication_factor),
    }))
    this.collections.set(name, Collection.create(this.folderOf(name), { config, indexes: {}, shards }))
  }

  checkName(name: string): void {
    if (this.aliases.has(name))
      throw badInput(`Can't create collection with name ${name}. Alias with the same name already exists`)
    if (!/^(?!\.)[^<>:"/\\|?*\0]{1,255}$/.test(name)) throw badInput(`collection name cannot be "${name}"`)
  }

  /** Deletes a collection and its aliases, but not its snapshots. Returns false if it does not exist. */
  delete(name: string): boolean {
    const found = this.collections.delete(name)
    if (found) for (const peer of this.peers.slice(1)) this.lagging.set(peer, [name])
    rmSync(this.folderOf(name), { recursive: true, force: true })
    this.changeAliases((aliases) => {
      for (const [alias, target] of aliases) if (target === name) aliases.delete(alias)
    })
    return found
  }

  /** Applies the changes. As on Qdrant 1.19.0, they are not atomic: if one fails, the earlier ones stay. */
  changeAliases(change: (aliases: Map<string, string>) => void): void {
    try {
      change(this.aliases)
    } finally {
      replaceFile(this.aliasFile, JSON.stringify(Object.fromEntries(this.aliases)))
    }
  }
}

/** Chooses the peers for the replicas of a shard, in turn from `offset`. A peer holds at most one replica. */
export const placeReplicas = (peers: number[], offset: number, replicas: number): number[] =>
  peers.map((_, index) => peers[(offset + index) % peers.length] ?? 0).slice(0, replicas)
