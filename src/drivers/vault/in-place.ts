/** Restores a snapshot to the live Vault, with checks that prevent leaving it sealed with keys that the operator does not have. */
import { access, rm } from 'node:fs/promises'
import { errors, messageOf } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { removeMarkedDir } from '../kit/scratch-dir.ts'
import { requireConfirmed } from '../kit/confirm.ts'
import type { LiveTarget } from '../driver.ts'
import type { InPlaceCommitResult } from '../driver.ts'
import type { InPlaceCommitContext, InPlaceRestore } from '../legacy.ts'
import type { DriverRestoreOptions } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import { restoreWithMarker, sendForeignSnapshot, sendSnapshot, unconfirmedRestoreError, withActiveNode } from './send-snapshot.ts'
import { validateSnapshotFile } from './snapshot-archive.ts'
import { SNAPSHOT_PATH } from './backup.ts'
import { compareInventory, readClusterId, readLeaderStatus, readSealStatus, recordedClusterId } from './inventory.ts'
import { downloadSnapshot } from './restore.ts'
import { snapshotFilePath, FORCE_SNAPSHOT_PATH, readJournal, writeJournal } from './scratch.ts'
import { sourceEndpoint, type VaultClient, type VaultSourceContext, withVault } from './client.ts'

export function createVaultInPlaceRestore(vaultContext: VaultSourceContext): InPlaceRestore {
  return {
    fingerprint: () =>
      withVault(vaultContext, sourceEndpoint(vaultContext), undefined, (vault) => readVaultFingerprint(vaultContext, vault)),
    check: (manifest, confirm, choice = {}) =>
      withActiveNode(vaultContext, undefined, async (vault) => {
        requireConfirmed(manifest, confirm, describeConfirmation(await readVaultFingerprint(vaultContext, vault)))
        requireValidMode(manifest, await readClusterId(vault), choice)
      }),
    async stage(context, manifest, source, place) {
      if (!place) throw errors.inputInvalid('a restore in place needs a folder to check the snapshot in', { object: manifest.id })
      const { sums } = await downloadSnapshot(context, manifest, source, place.dir)
      if (sums === manifest.inventory?.['snapshot']?.['sums'])
        return { database: recordedClusterId(manifest), stagedId: sums, bytes: manifest.sizeBytes }
      throw errors.verifyFailed(`the snapshot of ${manifest.id} differs from its manifest`, {
        object: `${manifest.source}/${manifest.id}`,
        next: `nothing was replaced; check the recovery point: holdfast verify ${manifest.source} ${manifest.id}`,
      })
    },
    async commit(manifest, confirm, stagedId, filling) {
      if (!filling) throw errors.inputInvalid('a restore of a Vault needs the repository', { object: manifest.id })
      if (await isSealedByEarlierAttempt(vaultContext, filling)) return forcedRestoreResult(manifest)
      return withActiveNode(vaultContext, filling.context.signal, (vault) =>
        commitSnapshot(vaultContext, vault, manifest, { confirm, stagedId, filling }),
      )
    },
    async rollback(_manifest, place) {
      if (place) await removeMarkedDir(place.dir)
    },
  }
}

/** Returns `host:port/<cluster id>`. */
const readVaultFingerprint = async ({ config }: VaultSourceContext, vault: VaultClient): Promise<string> =>
  `${new URL(config.url).host}/${await readClusterId(vault)}`

const describeConfirmation = (fingerprint: string): LiveTarget => ({
  fingerprint,
  name: 'the live server',
  meaning: 'this is the server to restore to',
})

/** Requires `--mode replace` for a snapshot of another cluster, because afterwards only the source's keys can unseal the server. */
function requireValidMode(manifest: Manifest, cluster: string, { mode }: DriverRestoreOptions): void {
  if (mode === 'empty' || mode === 'upsert')
    throw errors.inputInvalid(`Cannot use --mode ${mode}: a Vault is always restored as a whole`, {
      object: 'mode',
      next: 'leave --mode out',
    })
  if (cluster === recordedClusterId(manifest) || mode === 'replace') return
  throw errors.sourceUnfit(
    `${manifest.id} is from another Vault cluster, ${recordedClusterId(manifest)}; this is ${cluster}. It would be sealed after the restore, and only ${describeUnsealKeys(manifest)} would unseal it`,
    { object: cluster, next: 'make sure that you have these keys, then repeat the command with --mode replace' },
  )
}

function describeUnsealKeys({ inventory = {} }: Manifest): string {
  const { type = 'shamir', threshold = '?', shares = '?', keys } = inventory['seal'] ?? {}
  const named = keys === undefined ? '' : ` (${keys})`
  return type === 'shamir'
    ? `${threshold} of the ${shares} ORIGINAL unseal keys of the source${named}`
    : `the ORIGINAL ${type} key of the source${named}`
}

interface CommitOptions {
  confirm: string
  stagedId: string | undefined
  filling: InPlaceCommitContext
}

/**
 * Detects a forced restore by an earlier attempt, which leaves the server sealed. The journal must confirm it, because a restart also seals
 * the server.
 */
async function isSealedByEarlierAttempt(vaultContext: VaultSourceContext, { dir, context }: InPlaceCommitContext): Promise<boolean> {
  const { url, accepted } = (await readJournal(dir)) ?? {}
  if (
    url === undefined ||
    !(await withVault(vaultContext, { ...sourceEndpoint(vaultContext), url }, context.signal, readSealStatus)).sealed
  )
    return false
  if (accepted) return true
  throw unconfirmedRestoreError(url, 'it is sealed, and an earlier attempt did not see it accept the snapshot')
}

async function commitSnapshot(
  vaultContext: VaultSourceContext,
  vault: VaultClient,
  manifest: Manifest,
  { confirm, stagedId, filling }: CommitOptions,
): Promise<InPlaceCommitResult> {
  const { context, dir } = filling
  const file = snapshotFilePath(dir)
  const fingerprint = await readVaultFingerprint(vaultContext, vault)
  requireConfirmed(manifest, confirm, describeConfirmation(fingerprint))
  const ownCluster = fingerprint.endsWith(`/${recordedClusterId(manifest)}`)
  requireValidMode(manifest, fingerprint.split('/')[1] ?? '', filling.choice)
  const isDownloaded = await access(file).then(
    () => true,
    () => false,
  )
  const { sums } = isDownloaded ? await validateSnapshotFile(file) : await downloadSnapshot(context, manifest, filling.source, dir)
  if (stagedId !== undefined && sums !== stagedId)
    throw errors.integrity(`Cannot restore ${file}: it changed after it was checked`, { object: file, next: 'start the restore again' })
  context.onProgress({ phase: 'swap' })
  if (ownCluster) return restoreSameCluster(vaultContext, vault, manifest, filling)
  await writeJournal(dir, { url: vault.url })
  await sendForeignSnapshot(vaultContext, vault, FORCE_SNAPSHOT_PATH, file, () => writeJournal(dir, { url: vault.url, accepted: true }))
  // Keep the journal, so that a retry can tell why the server is sealed.
  await rm(file, { force: true })
  return forcedRestoreResult(manifest)
}

/**
 * Restores a snapshot of the same cluster, which leaves the server unsealed. If the unseal keys have changed since the backup, the snapshot
 * must be forced.
 */
async function restoreSameCluster(
  vaultContext: VaultSourceContext,
  vault: VaultClient,
  manifest: Manifest,
  { context, choice, dir }: InPlaceCommitContext,
): Promise<InPlaceCommitResult> {
  let confirmed = false
  const send = async (path: string) => {
    confirmed = await restoreWithMarker(vaultContext, vault, () => sendSnapshot(vaultContext, vault, path, snapshotFilePath(dir)))
  }
  const hasNewKeys = await send(SNAPSHOT_PATH).then(
    () => false,
    (error: unknown) => {
      if (!/different set of unseal keys/i.test(messageOf(error))) throw error
      return true
    },
  )
  if (hasNewKeys) {
    if (choice.mode !== 'replace')
      throw errors.sourceUnfit(
        `Cannot restore ${manifest.id}: the unseal keys of the server were changed after this backup. After the restore, only ${describeUnsealKeys(manifest)} would unseal it`,
        { object: vault.url, next: 'make sure that you have these keys, then repeat the command with --mode replace' },
      )
    await send(FORCE_SNAPSHOT_PATH)
  }
  await removeMarkedDir(dir)
  const { notes = [], ...swapped } = await confirmRestore(vault, manifest, context, confirmed)
  const keys = hasNewKeys
    ? [`when the server starts again, unseal it with ${describeUnsealKeys(manifest)}: the newer keys are no longer valid`]
    : []
  return { ...swapped, notes: [...keys, ...notes] }
}

/**
 * Compares the restored server with the manifest. If the marker `confirmed` the restore, differences are later client writes and become
 * warnings. Otherwise they fail the restore.
 */
async function confirmRestore(
  vault: VaultClient,
  manifest: Manifest,
  context: DriverContext,
  confirmed: boolean,
): Promise<InPlaceCommitResult> {
  // Do not throw here. A retry would repeat the restore and discard the writes made since.
  const warnings = await listDifferences(vault, manifest, context).catch((error: unknown) => [
    `the server could not be compared with recovery point ${manifest.id}: ${messageOf(error)}`,
  ])
  if (!confirmed && warnings.length > 0) throw unconfirmedRestoreError(vault.url, warnings.join('; '))
  if (!confirmed)
    warnings.push('the token has no cubbyhole, so only the names of mounts and keys confirm the restore: check the value of a secret')
  return {
    database: recordedClusterId(manifest),
    notes: [
      'tokens that were revoked since the backup are valid again, and leases that have expired are revoked now: check the credentials of your databases',
    ],
    ...(warnings.length > 0 && { warnings }),
  }
}

async function listDifferences(vault: VaultClient, manifest: Manifest, context: DriverContext): Promise<string[]> {
  const compared = await compareInventory(vault, manifest, 'full', () => context.onProgress({ phase: 'compare' }))
  const { raft_applied_index: index = 0 } = await readLeaderStatus(vault)
  const snapshotIndex = Number(manifest.inventory?.['snapshot']?.['index'] ?? 0)
  const mismatches = compared.filter(({ ok }) => !ok).map((one) => `${one.name}: expected ${one.expected}, found ${one.actual}`)
  return index < snapshotIndex ? [...mismatches, `the server is at index ${index}, the snapshot is of ${snapshotIndex}`] : mismatches
}

const forcedRestoreResult = (manifest: Manifest): InPlaceCommitResult => ({
  database: recordedClusterId(manifest),
  notes: [
    `the server is sealed: unseal it with ${describeUnsealKeys(manifest)}`,
    'the server now has the tokens of the source, including its old root token; its own tokens are no longer valid',
    'its contents were not checked. When it is unsealed, expired leases are revoked',
  ],
})
