/**
 * Seals and unseals the scratch Vault that verifies backups, and keeps the journal of a restore.
 *
 * After a restore, the scratch server has the seal, tokens and cluster name of the source. It is unsealed with the source's keys only while
 * in use, and is sealed again even after a failure.
 */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { parseDurationSeconds } from '../../core/format.ts'
import { errors, messageOf } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { becomesTrue, until } from '../../process/wait.ts'
import { writeDurably } from '../../repository/stores/durable-files.ts'
import { removeMarkedDir } from '../kit/scratch-dir.ts'
import { SNAPSHOT_PATH } from './backup.ts'
import { readLeaderStatus, readSealStatus } from './inventory.ts'
import { hasHttpStatus, sourceEndpoint, type VaultClient, type VaultEndpoint, type VaultSourceContext, withVault } from './client.ts'

export const FORCE_SNAPSHOT_PATH = `${SNAPSHOT_PATH}-force`
export const snapshotFilePath = (dir: string): string => join(dir, 'raft.snap')

/** State of one restore, kept in its folder for retries and clean-up. */
export interface VaultRestoreJournal {
  url?: string
  /** Set once a live server has accepted the snapshot of another cluster. */
  accepted?: true
  /** The error message, if the server rejected the snapshot as damaged. */
  damaged?: string
}
const journalPath = (dir: string): string => join(dir, 'vault.json')

export async function writeJournal(dir: string, journal: VaultRestoreJournal): Promise<void> {
  await writeDurably(journalPath(dir), JSON.stringify(journal))
}

export async function readJournal(dir: string): Promise<VaultRestoreJournal | undefined> {
  const text = await readFile(journalPath(dir), 'utf8').catch((error: NodeJS.ErrnoException) => {
    if (error.code === 'ENOENT') return undefined
    throw error
  })
  return text === undefined ? undefined : (JSON.parse(text) as VaultRestoreJournal)
}

/** Returns the scratch endpoint with a token of the source, which is valid there after a restore. */
export function restoredScratchEndpoint({ config }: VaultSourceContext): VaultEndpoint | undefined {
  const { scratch } = config
  return scratch && { url: scratch.url, token: scratch.restoredToken ?? config.token, caFile: scratch.tls.caFile }
}

/** Returns the scratch endpoint with its original token, which is valid until the first restore. */
export function originalScratchEndpoint({ config }: VaultSourceContext): VaultEndpoint | undefined {
  const { scratch } = config
  return scratch && { url: scratch.url, token: scratch.token, caFile: scratch.tls.caFile }
}

/**
 * Throws SOURCE_UNFIT if the scratch server is a node of the source, possibly under another address. A restore would overwrite the source.
 */
export async function requireNotSourceNode(
  vaultContext: VaultSourceContext,
  vault: VaultClient,
  { inventory = {} }: Manifest,
): Promise<void> {
  const { leader_cluster_address: here = '' } = await readLeaderStatus(vault)
  const known = [String(inventory['cluster']?.['leader'] ?? ''), ...String(inventory['snapshot']?.['servers'] ?? '').split(' ')]
  const now = await withVault(vaultContext, sourceEndpoint(vaultContext), vault.signal, readLeaderStatus).catch(() => ({
    leader_cluster_address: '',
  }))
  const hosts = [...known, now.leader_cluster_address ?? ''].map(stripScheme).filter(Boolean)
  if (new URL(vault.url).host !== new URL(vaultContext.config.url).host && !hosts.includes(stripScheme(here))) return
  throw errors.sourceUnfit(`Cannot use the scratch server ${vault.url}: it is a node of the source itself`, {
    object: vault.url,
    next: 'set scratch.url to another Vault, whose data nobody needs',
  })
}

const stripScheme = (address: string): string => address.replace(/^https?:\/\//, '')

/**
 * Seals the scratch server. Idempotent.
 *
 * @throws SOURCE_UNFIT if neither token has the permission.
 */
export async function sealScratch(vaultContext: VaultSourceContext, signal?: AbortSignal): Promise<void> {
  const endpoints = [restoredScratchEndpoint(vaultContext), originalScratchEndpoint(vaultContext)].filter((place) => place !== undefined)
  for (const endpoint of endpoints) {
    const done = await withVault(vaultContext, endpoint, signal, async (vault) => {
      if ((await readSealStatus(vault)).sealed) return true
      return vault.ask('PUT', 'sys/seal').then(
        () => true,
        (error: unknown) => {
          if (hasHttpStatus(error, 403)) return false
          throw error
        },
      )
    })
    if (done) return
  }
  throw errors.sourceUnfit(
    `Cannot seal the scratch server ${vaultContext.config.scratch?.url}: no token has the permission, so the restored secrets stay readable`,
    {
      object: vaultContext.config.scratch?.url ?? '',
      next: 'restart it now, which seals it; then set scratch.restoredToken to a token of the source whose policy has path "sys/seal" { capabilities = ["update", "sudo"] }',
    },
  )
}

/** Retries `sealScratch` until the request timeout. Right after a restore the server may still reject tokens, or seal itself. */
export async function sealAfterRestore(vaultContext: VaultSourceContext, signal: AbortSignal): Promise<void> {
  const isSealed = () =>
    sealScratch(vaultContext, signal).then(
      () => true,
      () => false,
    )
  const timeoutMs = parseDurationSeconds(vaultContext.config.timeouts.request) * 1000
  if (!(await becomesTrue(isSealed, { timeoutMs, what: 'the scratch to be sealed', signal }))) await sealScratch(vaultContext, signal)
}

/** Seals the scratch server and removes `dir`. The restored data stays on the sealed server until the next restore replaces it. */
export async function cleanUpScratch(vaultContext: VaultSourceContext, dir: string): Promise<void> {
  const journal = await readJournal(dir)
  if (journal?.url !== undefined && journal.url === vaultContext.config.scratch?.url) await sealScratch(vaultContext)
  await removeMarkedDir(dir)
}

/** Unseals the scratch server with `scratch.unsealKeys` if it is sealed, and waits until it is active. */
export async function ensureUnsealed(vaultContext: VaultSourceContext, vault: VaultClient): Promise<void> {
  const { initialized, sealed } = await readSealStatus(vault)
  if (!initialized)
    throw errors.sourceUnfit(`Cannot use the scratch server ${vault.url}: it is not initialised`, {
      object: vault.url,
      next: 'initialise and unseal it once',
    })
  if (sealed) await unseal(vaultContext, vault)
  const active = async () => (await vault.ask('GET', 'sys/health', { accept: [429, 472, 473, 503] })).status === 200
  await until(active, {
    timeoutMs: parseDurationSeconds(vaultContext.config.timeouts.request) * 1000,
    what: `the scratch ${vault.url} to be active`,
    ...(vault.signal && { signal: vault.signal }),
  })
}

/** The list may hold several generations of keys with different thresholds, so every consecutive run of `threshold` keys is tried. */
async function unseal(vaultContext: VaultSourceContext, vault: VaultClient): Promise<void> {
  const keys = await Promise.all((vaultContext.config.scratch?.unsealKeys ?? []).map((reference) => vaultContext.secret(reference)))
  const { t: threshold } = await readSealStatus(vault)
  let refused = 'it needs more unseal keys'
  for (let first = 0; first + threshold <= keys.length; first += 1) {
    await vault.ask('PUT', 'sys/unseal', { body: { reset: true } })
    for (const key of keys.slice(first, first + threshold)) {
      const result = await vault.ask('PUT', 'sys/unseal', { body: { key } }).catch((error: unknown) => {
        if (!hasHttpStatus(error, 400, 500)) throw error
        return messageOf(error)
      })
      if (typeof result === 'string') refused = result
    }
    if (!(await readSealStatus(vault)).sealed) return
  }
  throw errors.sourceUnfit(`Cannot unseal the scratch server ${vault.url} with scratch.unsealKeys: ${refused}`, {
    object: vault.url,
    next: `add the ${threshold} keys that the source had at the time of the backup to scratch.unsealKeys; if the scratch server has its own keys, unseal it once by hand`,
  })
}
