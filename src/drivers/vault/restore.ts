/** Downloads and validates a snapshot, and restores it to the scratch server if one is configured. */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, hasErrorCode } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import type { RestoreJob, RestoreOutput, ScratchJob } from '../../driver-kit/job.ts'
import { requireManifestPart } from '../../driver-kit/manifest.ts'
import { sendSnapshot } from './active-node.ts'
import { FORCE_SNAPSHOT_PATH, hasHttpStatus, openVault, type VaultJob } from './client.ts'
import type { ScratchServerConfig, VaultSourceConfig } from './config.ts'
import {
  ensureUnsealed,
  openScratchJournal,
  requireNotSourceNode,
  requireScratchUnused,
  sealAfterRestore,
  sealScratch,
} from './scratch-seal.ts'
import { requireSealingToken, withRestoredToken } from './scratch-token.ts'
import { type RaftSnapshotInfo, validateSnapshotFile } from './snapshot-archive.ts'

export const snapshotFilePath = (dir: string): string => join(dir, 'raft.snap')

export async function restore(job: RestoreJob<VaultSourceConfig>): Promise<RestoreOutput> {
  const { dir, config, manifest } = job
  const file = snapshotFilePath(dir)
  await downloadSnapshot(job)
  if (!config.scratch)
    return {
      target: { kind: 'scratch', dir, connection: file, database: file, connect: `tar tzf ${quoteShellArg(file)}` },
      bytes: manifest.sizeBytes,
      notes: [`${file} is the snapshot. Its checksums are valid, but it was not restored to a server`],
    }
  await prepareScratchServer(job, config.scratch)
  await restoreToScratchServer(job, config.scratch)
  const { url } = config.scratch
  const connect = `curl ${quoteShellArg(`${url}/v1/sys/seal-status`)}`
  return {
    target: { kind: 'scratch', dir, connection: url, database: 'vault', connect, hasExternalData: true },
    bytes: manifest.sizeBytes,
    notes: [`${url} has the contents of the source, and is sealed. Use the unseal keys and the tokens of the source`],
  }
}

/**
 * Seals the Vault server that is configured for test restores, if this restore used it. Sealing makes the restored
 * secrets unreadable, but they remain on that server until the next restore replaces them.
 */
export async function cleanup(job: ScratchJob<VaultSourceConfig>): Promise<void> {
  const { scratch } = job.config
  if (scratch && (await openScratchJournal(job.dir).read())?.url === scratch.url) await sealScratch(job, scratch)
}

/** Downloads the snapshot into `job.dir`, validates its checksums and returns its metadata. */
export async function downloadSnapshot(job: RestoreJob<VaultSourceConfig>): Promise<RaftSnapshotInfo> {
  const file = snapshotFilePath(job.dir)
  beginPhase(job, 'fetch')
  await rm(file, { force: true })
  await job.artifacts.toFile(requireManifestPart(job.manifest, 'raft'), file)
  beginPhase(job, 'check')
  return validateSnapshotFile(file)
}

function beginPhase({ signal, onProgress }: VaultJob, phase: string): void {
  onProgress({ phase })
  signal.throwIfAborted()
}

async function prepareScratchServer(job: RestoreJob<VaultSourceConfig>, scratch: ScratchServerConfig): Promise<void> {
  const journal = openScratchJournal(job.dir)
  await requireScratchUnused(job, scratch.url)
  await requireSealingToken(job, scratch)
  const vault = await openVault(job, scratch)
  beginPhase(job, 'unseal scratch server')
  // The journal makes `cleanup` seal the server. An unsealed server may be the source, so it is recorded only after
  // that was ruled out.
  if ((await vault.readSealStatus()).sealed) await journal.write({ url: vault.url })
  await ensureUnsealed(job, vault)
  await requireNotSourceNode(job, vault).catch(async (error: unknown) => {
    await journal.remove()
    throw error
  })
  await journal.write({ url: vault.url })
}

async function restoreToScratchServer(job: RestoreJob<VaultSourceConfig>, scratch: ScratchServerConfig): Promise<void> {
  beginPhase(job, 'restore')
  // The original token is valid only until the first restore, and the restored token only after it.
  for (const endpoint of [scratch, withRestoredToken(job, scratch)]) {
    try {
      await sendSnapshot(await openVault(job, endpoint), FORCE_SNAPSHOT_PATH, snapshotFilePath(job.dir))
    } catch (error) {
      if (hasErrorCode(error, 'INTEGRITY'))
        return openScratchJournal(job.dir).write({ url: scratch.url, damaged: error.message })
      if (hasHttpStatus(error, 403)) continue
      throw error
    }
    // A scratch server that already has the source's keys stays unsealed after the restore.
    return sealAfterRestore(job, scratch)
  }
  throw errors.sourceUnfit(`Cannot restore to the scratch server ${scratch.url}: no token has the permission`, {
    object: scratch.url,
    next: `add a policy with path "${FORCE_SNAPSHOT_PATH}" { capabilities = ["create", "update"] } to scratch.token on the scratch server, and to scratch.restoredToken on the source`,
  })
}
