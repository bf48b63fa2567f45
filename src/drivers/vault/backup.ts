/**
 * Backs up Vault: streams and validates a Raft snapshot. Also lists the mounts and key counts before and after, for
 * later verification.
 */
import { Readable } from 'node:stream'
import { isDeepStrictEqual } from 'node:util'
import { errors, hasErrorCode } from '../../core/errors.ts'
import type { Inventory } from '../../core/records/schemas.ts'
import type { BackupJob } from '../../driver-kit/job.ts'
import type { BackupOutput } from '../../core/records/driver-results.ts'
import type { Warning } from '../../core/warnings.ts'
import { sumFacts } from '../../driver-kit/manifest.ts'
import { adviseOnSeal, openVault, toNamespacePrefix, type VaultClient } from './client.ts'
import type { VaultSourceConfig } from './config.ts'
import { readInventory } from './inventory.ts'
import { recordToken } from './scratch-token.ts'
import { type RaftSnapshotInfo, validateSnapshotStream } from './snapshot-archive.ts'

export async function backup(job: BackupJob<VaultSourceConfig>): Promise<BackupOutput> {
  const vault = await openVault(job)
  const prefix = toNamespacePrefix(job.config.namespace)
  const listContents = () => readInventory(vault, prefix, () => job.onProgress({ phase: 'list' }))
  const { raft_applied_index: indexBefore = 0 } = await vault.readLeaderStatus()
  const before = await listContents()
  const token = await recordToken(job)
  const time = new Date().toISOString()
  const { artifact, snapshot } = await storeSnapshot(job, vault)
  const after = await listContents()

  // The snapshot was taken between the two inventories, so only entries that are equal in both are assumed to be in it.
  const names = Object.keys({ ...before.inventory, ...after.inventory })
  const changed = names.filter((name) => !isDeepStrictEqual(before.inventory[name], after.inventory[name]))
  const unchanged = Object.fromEntries(Object.entries(before.inventory).filter(([name]) => !changed.includes(name)))
  const hidden = [...new Set([...before.hidden, ...after.hidden])]
  const warnings: Warning[] = []
  if (hidden.length > 0)
    warnings.push({
      id: 'not-checked',
      message: `the token may not list ${hidden.join(', ')}, so a verification does not compare them`,
    })
  if (snapshot.index < indexBefore)
    warnings.push({
      id: 'left-out',
      message: `the snapshot has index ${snapshot.index}, but the server was already at ${indexBefore}`,
    })
  if (changed.length > 0)
    warnings.push({
      id: 'source-changed',
      message: `verification skips these entries, which changed during the backup: ${changed.join(', ')}`,
    })
  return {
    artifacts: [artifact],
    inventory: {
      snapshot,
      ...(await readSealAndCluster(vault, job.config)),
      ...token,
      ...(prefix && { namespace: { path: prefix } }),
      ...unchanged,
    },
    consistency: { time, snapshot: `${snapshot.term}-${snapshot.index}` },
    counts: after.hidden.length === 0 ? { secrets: sumFacts(after.inventory, 'keys of ', 'keys') } : undefined,
    sizeBytes: artifact.plainBytes ?? 0,
    fileCount: 1,
    warnings,
  }
}

async function storeSnapshot(
  { sink, onProgress }: BackupJob<VaultSourceConfig>,
  { url, downloadSnapshot, readSealStatus }: VaultClient,
) {
  let snapshot: RaftSnapshotInfo | undefined
  async function* validate(download: AsyncIterable<Buffer>): AsyncGenerator<Buffer> {
    const onValidated = (info: RaftSnapshotInfo) => {
      snapshot = info
    }
    let bytes = 0
    try {
      for await (const chunk of validateSnapshotStream(download, onValidated)) {
        bytes += chunk.length
        onProgress({ phase: 'snapshot', bytes })
        yield chunk
      }
    } catch (error) {
      if (!hasErrorCode(error, 'INTEGRITY')) throw error
      // A broken connection throws another error, so the server itself sent these bytes. It encrypts the checksums of a
      // snapshot with its seal, and if that fails, it ends the response early without an error message.
      const { type } = await readSealStatus()
      const isSealSuspect = type !== 'shamir' && /unexpected end of file/.test(error.message)
      const message = `${url} answered with status 200, but ${error.message}`
      if (!isSealSuspect)
        throw errors.integrity(message, { object: url, retryable: true, next: 'check the server log and its disk' })
      const reason = `The server ends a snapshot early if it cannot encrypt with its ${type} seal`
      throw errors.sourceUnfit(`${message} after ${bytes} bytes. ${reason}`, {
        object: url,
        cause: error,
        next: adviseOnSeal(type),
      })
    }
  }
  const artifact = await downloadSnapshot((download) =>
    sink.storeStream({
      part: 'raft',
      role: 'snapshot',
      required: true,
      stream: Readable.from(validate(download), { objectMode: false }),
    }),
  )
  if (!snapshot) throw errors.integrity(`the snapshot of ${url} is truncated`, { object: url, retryable: true })
  return { artifact, snapshot }
}

async function readSealAndCluster(vault: VaultClient, { sealKeys }: VaultSourceConfig): Promise<Inventory> {
  const { type, t, n, cluster_id = '', cluster_name = '', version } = await vault.readSealStatus()
  const { leader_cluster_address: leader = '' } = await vault.readLeaderStatus()
  return {
    seal: { type, threshold: t, shares: n, ...(sealKeys.length > 0 && { keys: sealKeys.join(', ') }) },
    cluster: { id: cluster_id, name: cluster_name, leader, version },
  }
}
