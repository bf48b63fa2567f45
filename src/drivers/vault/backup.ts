/** Streams and validates a Raft snapshot, and records the server's inventory before and after it. */
import { Readable } from 'node:stream'
import { errors, HoldfastError } from '../../core/errors.ts'
import type { Inventory } from '../../core/records.ts'
import { sumFacts } from '../kit/manifest.ts'
import type { BackupOutput } from '../job.ts'
import type { ArtifactSink } from '../../repository/stream/artifact-sink.ts'
import type { DriverContext } from '../../core/progress.ts'
import { validateSnapshotStream, type RaftSnapshotInfo } from './snapshot-archive.ts'
import { readInventory, readLeaderStatus, readSealStatus } from './inventory.ts'
import { recordToken } from './scratch-token.ts'
import { toConnectionError, sourceEndpoint, type VaultClient, type VaultSourceContext, withVault } from './client.ts'

export const SNAPSHOT_PATH = 'sys/storage/raft/snapshot'

export async function backUpVault(vaultContext: VaultSourceContext, context: DriverContext, sink: ArtifactSink): Promise<BackupOutput> {
  return withVault(vaultContext, sourceEndpoint(vaultContext), context.signal, async (vault) => {
    const listContents = () => readInventory(vault, () => context.onProgress({ phase: 'list' }))
    const { raft_applied_index: before = 0 } = await readLeaderStatus(vault)
    const first = await listContents()
    const token = await recordToken(vaultContext, context.signal)
    const time = new Date().toISOString()
    const { artifact, facts } = await storeSnapshot(vault, context, sink)
    const second = await listContents()
    const warnings = [...unlistablePathWarnings([...new Set([...first.hidden, ...second.hidden])])]
    if (facts.index < before) warnings.push(`the snapshot has index ${facts.index}, but the server was already at ${before}`)
    const { same, moved } = intersectInventories(first.inventory, second.inventory)
    if (moved.length > 0) warnings.push(`these changed during the backup, so a verification does not compare them: ${moved.join(', ')}`)
    return {
      artifacts: [artifact],
      inventory: { snapshot: facts, ...(await readSealAndCluster(vault, vaultContext)), ...token, ...same },
      consistency: { time, snapshot: `${facts.term}-${facts.index}` },
      ...(second.hidden.length === 0 && { counts: { secrets: sumFacts(second.inventory, 'keys of ', 'keys') } }),
      sizeBytes: artifact.plainBytes ?? 0,
      fileCount: 1,
      warnings,
    }
  })
}

async function storeSnapshot(vault: VaultClient, context: DriverContext, sink: ArtifactSink) {
  const { url, signal } = vault
  const answer = await vault.download(SNAPSHOT_PATH)
  let facts: RaftSnapshotInfo | undefined
  let bytes = 0
  async function* passing(): AsyncGenerator<Buffer> {
    try {
      const whole = validateSnapshotStream(answer as AsyncIterable<Buffer>, (found) => {
        facts = found
      })
      for await (const chunk of whole) {
        bytes += chunk.length
        context.onProgress({ phase: 'snapshot', bytes })
        yield chunk
      }
    } catch (error) {
      throw makeIntegrityErrorRetryable(toConnectionError(error, url, SNAPSHOT_PATH, signal), url)
    } finally {
      answer.destroy()
    }
  }
  const stream = Readable.from(passing(), { objectMode: false })
  const artifact = await sink.storeStream({ part: 'raft', role: 'snapshot', required: true, stream })
  if (!facts) throw errors.integrity(`the snapshot of ${url} is cut off`, { object: url, retryable: true })
  return { artifact, facts }
}

/** Marks an INTEGRITY error as retryable, because the snapshot may have been damaged in transit. */
function makeIntegrityErrorRetryable(error: unknown, url: string): unknown {
  if (!(error instanceof HoldfastError) || error.code !== 'INTEGRITY') return error
  return errors.integrity(`${url}: ${error.message}`, {
    object: url,
    retryable: true,
    cause: error,
    next: 'Holdfast tries again; if it happens again, check the network and the log of the server',
  })
}

async function readSealAndCluster(vault: VaultClient, { config }: VaultSourceContext): Promise<Inventory> {
  const { type, t, n, cluster_id = '', cluster_name = '', version } = await readSealStatus(vault)
  const { leader_cluster_address: leader = '' } = await readLeaderStatus(vault)
  return {
    seal: { type, threshold: t, shares: n, ...(config.sealKeys.length > 0 && { keys: config.sealKeys.join(', ') }) },
    cluster: { id: cluster_id, name: cluster_name, leader, version },
  }
}

const unlistablePathWarnings = (hidden: readonly string[]): string[] =>
  hidden.length === 0 ? [] : [`the token may not list ${hidden.join(', ')}, so a verification does not compare them`]

/** The snapshot was taken between the two inventories, so only entries that are equal in both are assumed to be in it. */
function intersectInventories(first: Inventory, second: Inventory): { same: Inventory; moved: string[] } {
  const names = [...new Set([...Object.keys(first), ...Object.keys(second)])]
  const isSame = (name: string) => JSON.stringify(first[name]) === JSON.stringify(second[name])
  const same = Object.fromEntries(names.filter(isSame).map((name) => [name, first[name] ?? {}]))
  return { same, moved: names.filter((name) => !isSame(name)) }
}
