/** Downloads and validates a snapshot, and restores it to the scratch server if one is configured. */
import type { Manifest } from '../../core/records.ts'
import { errors, HoldfastError } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { orCancelled } from '../kit/cancelled.ts'
import { createMarkedDir } from '../kit/scratch-dir.ts'
import type { RestoreOutput } from '../job.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'
import { validateSnapshotFile, type RaftSnapshotInfo } from './snapshot-archive.ts'
import { requireSealingToken } from './scratch-token.ts'
import {
  cleanUpScratch,
  ensureUnsealed,
  FORCE_SNAPSHOT_PATH,
  originalScratchEndpoint,
  requireNotSourceNode,
  restoredScratchEndpoint,
  sealAfterRestore,
  snapshotFilePath,
  writeJournal,
} from './scratch.ts'
import { sendSnapshot } from './send-snapshot.ts'
import { hasHttpStatus, type VaultSourceContext, withVault } from './client.ts'

export async function restoreScratch(
  vaultContext: VaultSourceContext,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  dir: string,
): Promise<RestoreOutput> {
  const url = vaultContext.config.scratch?.url
  await cleanUpScratch(vaultContext, dir)
  try {
    await downloadSnapshot(context, manifest, source, dir)
    if (url !== undefined) await restoreToScratchServer(vaultContext, context, manifest, dir)
  } catch (error) {
    await cleanUpScratch(vaultContext, dir)
    throw orCancelled(error, context.signal, `the restore of ${manifest.id}`, dir)
  }
  return {
    target: {
      kind: 'scratch',
      dir,
      connection: url ?? snapshotFilePath(dir),
      database: url === undefined ? snapshotFilePath(dir) : 'vault',
      connect: url === undefined ? `tar tzf ${quoteShellArg(snapshotFilePath(dir))}` : `curl ${quoteShellArg(`${url}/v1/sys/seal-status`)}`,
    },
    bytes: manifest.sizeBytes,
    notes: [
      url === undefined
        ? `${snapshotFilePath(dir)} is the snapshot. Its checksums are right, but it was not restored to a server`
        : `${url} has the contents of the source, and is sealed. Use the unseal keys and the tokens of the source`,
    ],
  }
}

/** Downloads the snapshot into `dir`, validates its checksums and returns its metadata. */
export async function downloadSnapshot(
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  dir: string,
): Promise<RaftSnapshotInfo> {
  await createMarkedDir(dir)
  const artifact = manifest.artifacts.find(({ role }) => role === 'snapshot')
  if (!artifact) throw errors.integrity(`${manifest.id} has no snapshot`, { object: manifest.id })
  beginPhase(context, 'fetch')
  await source.toFile(artifact, snapshotFilePath(dir))
  beginPhase(context, 'check')
  return validateSnapshotFile(snapshotFilePath(dir))
}

function beginPhase({ signal, onProgress }: DriverContext, phase: string): void {
  onProgress({ phase })
  signal.throwIfAborted()
}

async function restoreToScratchServer(
  vaultContext: VaultSourceContext,
  context: DriverContext,
  manifest: Manifest,
  dir: string,
): Promise<void> {
  const endpoints = [originalScratchEndpoint(vaultContext), restoredScratchEndpoint(vaultContext)].filter((place) => place !== undefined)
  const [first] = endpoints
  if (!first) return
  await requireSealingToken(vaultContext, manifest, context.signal)
  await withVault(vaultContext, first, context.signal, async (vault) => {
    beginPhase(context, 'open scratch')
    await writeJournal(dir, { url: vault.url })
    await ensureUnsealed(vaultContext, vault)
    await requireNotSourceNode(vaultContext, vault, manifest).catch(async (error: unknown) => {
      // Clear the journal, so that clean-up does not seal a server that may be the source.
      await writeJournal(dir, {})
      throw error
    })
  })
  beginPhase(context, 'restore')
  for (const endpoint of endpoints) {
    const done = await withVault(vaultContext, endpoint, context.signal, (vault) =>
      sendSnapshot(vaultContext, vault, FORCE_SNAPSHOT_PATH, snapshotFilePath(dir)).then(
        async () => {
          // A scratch server that already has the source's keys stays unsealed after the restore.
          await sealAfterRestore(vaultContext, context.signal)
          return true
        },
        async (error: unknown) => {
          // Try the next token. The original token is valid only until the first restore, and the restored token only after it.
          if (hasHttpStatus(error, 403)) return false
          if (!(error instanceof HoldfastError) || error.code !== 'INTEGRITY') throw error
          await writeJournal(dir, { url: vault.url, damaged: error.message })
          return true
        },
      ),
    )
    if (done) return
  }
  throw errors.sourceUnfit(`Cannot restore to the scratch server ${first.url}: no token has the permission`, {
    object: first.url,
    next: `give it a policy with path "${FORCE_SNAPSHOT_PATH}" { capabilities = ["create", "update"] }: scratch.token on the scratch, scratch.restoredToken on the source`,
  })
}
