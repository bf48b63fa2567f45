/**
 * Restores a snapshot to the live Vault, with checks that prevent leaving it sealed with keys that the operator does
 * not have.
 */
import { hash } from 'node:crypto'
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, type HoldfastError, messageOf } from '../../core/errors.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { formatWarning, toWarnings, type Warning } from '../../core/warnings.ts'
import { becomesTrue } from '../../util/concurrency/wait.ts'
import { pathExists } from '../../util/filesystem/missing-files.ts'
import type { ConfirmedJob, InPlaceCommitResult, LiveTarget } from '../../driver-kit/driver.ts'
import { commitOnce } from '../../driver-kit/commit-once.ts'
import { openJournal } from '../../util/filesystem/durable-files.ts'
import { findActiveNode, readClusterId, sendForeignSnapshot, sendSnapshot } from './active-node.ts'
import {
  adviseOnSeal,
  FORCE_SNAPSHOT_PATH,
  hasHttpStatus,
  openVault,
  SNAPSHOT_PATH,
  type VaultClient,
} from './client.ts'
import type { VaultSourceConfig } from './config.ts'
import { compareInventory } from './inventory.ts'
import { downloadSnapshot, snapshotFilePath } from './restore.ts'
import { validateSnapshotFile } from './snapshot-archive.ts'
import { formatFailedCheck } from '../../driver-kit/checks.ts'

type CommitJob = ConfirmedJob<VaultSourceConfig>

/**
 * The steps that restore a snapshot to the live Vault. `stage` downloads and validates the snapshot, and returns its
 * checksum. `commit` checks that the file still has this checksum, and uploads it to the server.
 */
export const inPlace = commitOnce<VaultSourceConfig, string>({
  restoreOptions: ['mode'],
  identify: async (job) => describeTarget(job.config, await readClusterId(await openVault(job))),
  check: async (job) => requireValidMode(job, await readClusterId(await findActiveNode(job))),

  async stage(job) {
    const { source, id, inventory, sizeBytes } = job.manifest
    await openCommitJournal(job.dir).remove()
    const { sums } = await downloadSnapshot(job)
    if (sums === inventory?.['snapshot']?.['sums'])
      return { database: recordedClusterId(job.manifest), staged: sums, bytes: sizeBytes }
    throw errors.verifyFailed(`the snapshot of ${id} differs from its manifest`, {
      object: `${source}/${id}`,
      next: `nothing was replaced; check the recovery point: holdfast verify ${source} ${id}`,
    })
  },

  async commit(job, stagedSums) {
    if (await isSealedByEarlierAttempt(job)) return forcedRestoreResult(job.manifest)
    const vault = await findActiveNode(job)
    const cluster = await readClusterId(vault)
    await job.requireConfirmed(describeTarget(job.config, cluster))
    requireValidMode(job, cluster)
    const file = snapshotFilePath(job.dir)
    const { sums } = (await pathExists(file)) ? await validateSnapshotFile(file) : await downloadSnapshot(job)
    if (sums !== stagedSums)
      throw errors.integrity(`Cannot restore ${file}: it changed after it was checked`, {
        object: file,
        next: 'start the restore again',
      })
    job.onProgress({ phase: 'restore the snapshot' })
    await job.requireCurrent?.()
    if (cluster === recordedClusterId(job.manifest)) return restoreSameCluster(job, vault)
    const journal = openCommitJournal(job.dir)
    await journal.write({ url: vault.url })
    await sendForeignSnapshot(vault, file, () => journal.write({ url: vault.url, accepted: true }))
    await rm(file, { force: true })
    return forcedRestoreResult(job.manifest)
  },

  async rollback(job) {
    const marker = (await openUploadJournal(job.dir).read())?.marker
    // Best effort: the marker is harmless, and an unreachable server must not delay the rollback with retries.
    if (marker)
      await findActiveNode(job)
        .then((vault) => vault.request('DELETE', marker))
        .catch(() => {})
  },
})

/** A snapshot upload to the same cluster that the server may have applied. */
interface SnapshotUpload {
  /** The API path that the snapshot was sent to. */
  path: string
  /** Undefined if the token has no cubbyhole. */
  marker?: string
  /** The SHA-256 of the marker and the token. Another token cannot see the marker. */
  owner?: string
  /** True once the restore was observed. */
  isApplied?: boolean
}

const openUploadJournal = (dir: string) => openJournal<SnapshotUpload>(join(dir, 'upload.json'))

/**
 * Opens the journal file of a restore to the live Vault from another cluster's snapshot. The journal records the URL of
 * the target node, and whether the node accepted the snapshot.
 *
 * Do not merge this file with the journal of test restores: `cleanup` seals the server named there.
 */
export const openCommitJournal = (dir: string) =>
  openJournal<{ url: string; accepted?: true }>(join(dir, 'commit.json'))

const recordedClusterId = ({ inventory }: Manifest): string => String(inventory?.['cluster']?.['id'] ?? '')

const describeTarget = ({ url }: VaultSourceConfig, cluster: string): LiveTarget => ({
  fingerprint: `${new URL(url).host}/${cluster}`,
  name: 'the live server',
  condition: 'this is the server to restore to',
})

const REPLACE_ADVICE = 'make sure that you have these keys, then repeat the command with --mode replace'

/**
 * Validates the `--mode` option. A snapshot of another Vault cluster requires `--mode replace`, because the restore
 * seals the server and only the unseal keys of that other cluster can unseal it.
 */
function requireValidMode(
  { manifest, options: { mode } }: Pick<CommitJob, 'manifest' | 'options'>,
  cluster: string,
): void {
  if (mode === 'empty' || mode === 'upsert')
    throw errors.inputInvalid(`Cannot use --mode ${mode}: a Vault is always restored as a whole`, {
      object: 'mode',
      next: 'omit --mode',
    })
  if (cluster === recordedClusterId(manifest) || mode === 'replace') return
  throw errors.sourceUnfit(
    `${manifest.id} is from another Vault cluster, ${recordedClusterId(manifest)}. This cluster, ${cluster}, would be sealed after the restore, and only ${describeUnsealKeys(manifest)} would unseal it`,
    { object: cluster, next: REPLACE_ADVICE },
  )
}

function describeUnsealKeys({ inventory = {} }: Manifest): string {
  const { type = 'shamir', threshold = '?', shares = '?', keys } = inventory['seal'] ?? {}
  const location = keys === undefined ? '' : ` (${keys})`
  return type === 'shamir'
    ? `${threshold} of the ${shares} ORIGINAL unseal keys of the source${location}`
    : `the ORIGINAL ${type} key of the source${location}`
}

/**
 * Returns true if Vault is sealed because an earlier attempt of this activity restored a snapshot from another cluster.
 *
 * @throws VERIFY_FAILED if Vault is sealed, but the earlier attempt got no response to its upload. The cause could then
 *   be either the restore or a server restart.
 */
async function isSealedByEarlierAttempt(job: CommitJob): Promise<boolean> {
  const journal = await openCommitJournal(job.dir).read()
  if (!journal) return false
  const vault = await openVault(job, { ...job.config, url: journal.url })
  if (!(await vault.readSealStatus()).sealed) return false
  if (journal.accepted) return true
  throw unconfirmedRestoreError(vault, 'it is sealed, and an earlier attempt got no response to the snapshot upload')
}

const forcedRestoreResult = (manifest: Manifest): InPlaceCommitResult => ({
  database: recordedClusterId(manifest),
  notes: [
    `the server is sealed: unseal it with ${describeUnsealKeys(manifest)}`,
    'the server now has the tokens of the source, including its old root token; its own tokens are no longer valid',
    'its contents were not checked. When it is unsealed, expired leases are revoked',
  ],
})

/**
 * Restores a snapshot to the Vault cluster from which it was taken. The server stays unsealed. If the unseal keys
 * changed after the backup, the restore requires `--mode replace`, because only the old keys can unseal the server
 * after its next restart.
 */
async function restoreSameCluster(job: CommitJob, vault: VaultClient): Promise<InPlaceCommitResult> {
  const { manifest } = job
  const keys = describeUnsealKeys(manifest)
  const notes = [
    'tokens that were revoked since the backup are valid again, and leases that have expired are revoked now: check the credentials of your databases',
  ]
  const forceIfAllowed = (error: unknown) => {
    // The server reports a failure of its seal as a different key. Forcing the restore could leave it sealed for good.
    if (/different autoseal key/i.test(messageOf(error))) {
      const type = String(manifest.inventory?.['seal']?.['type'])
      const message = `Cannot restore ${manifest.id}: the ${type} seal of the server failed, or no longer has the key of this backup`
      throw errors.sourceUnfit(`${message}: ${messageOf(error)}`, {
        object: vault.url,
        cause: error,
        next: adviseOnSeal(type),
      })
    }
    if (!/different set of unseal keys/i.test(messageOf(error))) throw error
    if (job.options.mode !== 'replace')
      throw errors.sourceUnfit(
        `Cannot restore ${manifest.id}: the unseal keys of the server were changed after this backup. After the restore, only ${keys} would unseal it`,
        { object: vault.url, next: REPLACE_ADVICE },
      )
    return restoreWithMarker(job, vault, FORCE_SNAPSHOT_PATH)
  }
  const upload =
    (await findAppliedUpload(job, vault)) ?? (await restoreWithMarker(job, vault, SNAPSHOT_PATH).catch(forceIfAllowed))
  await openUploadJournal(job.dir).write({ ...upload, isApplied: true })
  const isConfirmed = upload.marker !== undefined
  if (upload.path === FORCE_SNAPSHOT_PATH)
    notes.unshift(`when the server starts again, unseal it with ${keys}: the newer keys are no longer valid`)
  // Do not throw here. A retry would repeat the restore and discard the writes made since.
  const warnings = await listDifferences(job, vault).catch((error: unknown) =>
    toWarnings(
      'not-checked',
      `the server could not be compared with recovery point ${manifest.id}: ${messageOf(error)}`,
    ),
  )
  // If the marker confirmed the restore, differences are later writes of clients. Otherwise they fail the restore.
  if (!isConfirmed && warnings.length > 0) throw unconfirmedRestoreError(vault, warnings.map(formatWarning).join('; '))
  if (!isConfirmed)
    warnings.push({
      id: 'not-checked',
      message:
        'the token has no cubbyhole, so only the names of mounts and keys confirm the restore: check the value of a secret',
    })
  return { database: recordedClusterId(manifest), notes, warnings: warnings.length > 0 ? warnings : undefined }
}

/**
 * Uploads a snapshot and confirms that Vault has restored it.
 *
 * Vault responds to the upload before the restore is complete. To detect completion, this function first writes a
 * marker secret to the cubbyhole (the token's private storage). The snapshot does not contain the marker, so the
 * restore removes the marker.
 *
 * @throws VERIFY_FAILED if the marker remains or cannot be read.
 */
async function restoreWithMarker(job: CommitJob, vault: VaultClient, path: string): Promise<SnapshotUpload> {
  const { url, timeouts, signal } = vault
  const journal = openUploadJournal(job.dir)
  const marker = (await journal.read())?.marker ?? `cubbyhole/holdfast-restore-${crypto.randomUUID()}`
  const { status } = await vault.request('PUT', marker, {
    json: { purpose: 'removed by a restore' },
    accept: [400, 403, 404],
  })
  const isMarked = status < 300 && (await hasMarker(vault, marker))
  const upload = isMarked ? { path, marker, owner: await identifyOwner(job, marker) } : { path }
  await journal.write(upload)
  try {
    await sendSnapshot(vault, path, snapshotFilePath(job.dir))
  } catch (error) {
    // After any other error, the server may still apply the snapshot, and a retry needs the marker to find out.
    if (!hasHttpStatus(error, 400, 403, 413)) throw error
    await journal.remove()
    await vault.request('DELETE', marker).catch(() => {})
    throw error
  }
  if (!isMarked) return upload
  // The server may refuse requests while it restores.
  const isGone = async () => !(await hasMarker(vault, marker).catch(() => true))
  const hasFinished = async () =>
    (await isGone()) || (await vault.readSealStatus().catch(() => undefined))?.sealed === true
  await becomesTrue(hasFinished, {
    timeoutMs: timeouts.snapshot,
    everyMs: 200,
    label: `${url} to restore the snapshot`,
    signal,
  })
  if (await isGone()) return upload
  throw unconfirmedRestoreError(
    vault,
    `${marker}, which was written before the restore, still exists or cannot be read`,
  )
}

/** A 403 after the restore means that the token is newer than the snapshot. */
const hasMarker = async (vault: VaultClient, marker: string): Promise<boolean> =>
  (await vault.request('GET', marker, { accept: [403, 404] })).status === 200

const identifyOwner = async ({ config, secret }: CommitJob, marker: string) =>
  hash('sha256', `${marker} ${await secret(config.token)}`)

/**
 * Returns the upload of an earlier attempt if the server has applied it.
 *
 * @throws VERIFY_FAILED if that is unknown.
 */
async function findAppliedUpload(job: CommitJob, vault: VaultClient): Promise<SnapshotUpload | undefined> {
  const upload = await openUploadJournal(job.dir).read()
  if (!upload || upload.isApplied) return upload
  const { marker, owner } = upload
  if (marker && owner === (await identifyOwner(job, marker)))
    return (await hasMarker(vault, marker)) ? undefined : upload
  throw unconfirmedRestoreError(
    vault,
    'an attempt was interrupted during the upload, and the token has changed or has no cubbyhole',
  )
}

async function listDifferences(job: CommitJob, vault: VaultClient): Promise<Warning[]> {
  const failed = (await compareInventory({ ...job, depth: 'full' }, vault)).filter(({ ok }) => !ok)
  const differences = failed.map(formatFailedCheck)
  const { raft_applied_index: index = 0 } = await vault.readLeaderStatus()
  const snapshotIndex = Number(job.manifest.inventory?.['snapshot']?.['index'] ?? 0)
  if (index < snapshotIndex)
    differences.push(`the server is at index ${index}, but the snapshot has index ${snapshotIndex}`)
  return toWarnings('restored-differently', ...differences)
}

/**
 * Builds the error for a restore whose outcome is unknown. Not retryable: if the restore did succeed, another attempt
 * would discard all later writes.
 */
const unconfirmedRestoreError = ({ url }: VaultClient, reason: string): HoldfastError =>
  errors.verifyFailed(`Cannot confirm that ${url} restored the snapshot: ${reason}`, {
    object: url,
    next: 'check the server log, unseal the server if it is sealed, and check its contents before you start the restore again',
  })
