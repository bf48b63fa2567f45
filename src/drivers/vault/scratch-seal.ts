/**
 * Seals and unseals the scratch Vault server, into which backups are restored for verification.
 *
 * A restored server holds the source's secrets. The server is therefore unsealed only while in use, and sealed again
 * even after a failure.
 */
import { lstat, readdir } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { errors } from '../../core/errors.ts'
import { parseDurationMs } from '../../core/format.ts'
import { becomesTrue, until } from '../../util/concurrency/wait.ts'
import type { RestoreJob, VerifyJob } from '../../driver-kit/job.ts'
import { INSTANCE_RECORD_FILE } from '../../driver-kit/scratch-dir.ts'
import { openJournal } from '../../util/filesystem/durable-files.ts'
import { adviseOnSeal, hasHttpStatus, openVault, type SealStatus, type VaultClient, type VaultJob } from './client.ts'
import type { ScratchServerConfig, VaultSourceConfig } from './config.ts'
import { withRestoredToken } from './scratch-token.ts'

/**
 * Opens the journal file of a restore. The journal holds the scratch server's `url` and, if that server rejected the
 * snapshot as corrupt, the error message in `damaged`.
 */
export const openScratchJournal = (dir: string) =>
  openJournal<{ url: string; damaged?: string }>(join(dir, 'vault.json'))

/**
 * Throws NOT_READY if another instance in the same scratch directory uses the scratch server, which holds one recovery
 * point at a time. The server itself cannot tell, because it is sealed. The error is retryable if the run of the other
 * instance is unfinished.
 */
export async function requireScratchUnused({ dir, source }: RestoreJob<VaultSourceConfig>, url: string): Promise<void> {
  for (const name of await readdir(dirname(dir))) {
    const other = join(dirname(dir), name)
    // The scratch directory may be /tmp, with files of other programs and users.
    const journal =
      name === basename(dir)
        ? undefined
        : await openScratchJournal(other)
            .read()
            .catch(() => undefined)
    if (journal?.url !== url || (await lstat(other)).uid !== process.getuid?.()) continue
    const record = await openJournal<{ source: string; unfinishedRunId?: string }>(
      join(other, INSTANCE_RECORD_FILE),
    ).read()
    throw errors.notReady(
      `Cannot restore to the scratch server ${url}: the instance ${name} still uses it, and would be overwritten`,
      {
        object: name,
        retryable: record?.unfinishedRunId !== undefined,
        next: `when that instance is no longer needed: holdfast instance discard ${record?.source ?? source} ${name}`,
      },
    )
  }
}

/**
 * Throws SOURCE_UNFIT if the scratch server is a node of the source, possibly under another address. A restore would
 * overwrite it.
 */
export async function requireNotSourceNode(job: RestoreJob<VaultSourceConfig>, vault: VaultClient): Promise<void> {
  const { inventory = {} } = job.manifest
  const { leader_cluster_address: scratchLeader = '' } = await vault.readLeaderStatus()
  const recorded = [
    String(inventory['cluster']?.['leader'] ?? ''),
    ...String(inventory['snapshot']?.['servers'] ?? '').split(' '),
  ]
  const current = await openVault(job)
    .then((source) => source.readLeaderStatus())
    .catch(() => undefined)
  const sourceHosts = [...recorded, current?.leader_cluster_address ?? ''].map(stripScheme).filter(Boolean)
  if (new URL(vault.url).host !== new URL(job.config.url).host && !sourceHosts.includes(stripScheme(scratchLeader)))
    return
  throw errors.sourceUnfit(`Cannot use the scratch server ${vault.url}: it is a node of the source itself`, {
    object: vault.url,
    next: 'set scratch.url to another Vault, whose data can be overwritten',
  })
}

const stripScheme = (address: string): string => address.replace(/^https?:\/\//, '')

/**
 * Seals the scratch Vault server, which is used for test restores. Idempotent. A restore replaces the server's tokens,
 * so this function uses the token for the restored data first, and then the server's original token.
 *
 * @throws SOURCE_UNFIT if neither token is allowed to seal the server.
 */
export async function sealScratch(job: VaultJob, scratch: ScratchServerConfig): Promise<void> {
  for (const endpoint of [withRestoredToken(job, scratch), scratch]) {
    const vault = await openVault(job, endpoint)
    if ((await vault.readSealStatus()).sealed) return
    if ((await vault.request('PUT', 'sys/seal', { accept: [403] })).status !== 403) return
  }
  throw errors.sourceUnfit(
    `Cannot seal the scratch server ${scratch.url}: no token has the permission, so the restored secrets stay readable`,
    {
      object: scratch.url,
      next: 'restart it now, which seals it; then set scratch.restoredToken to a token of the source whose policy has path "sys/seal" { capabilities = ["update", "sudo"] }',
    },
  )
}

/**
 * Seals the scratch server, retrying until the request timeout. Right after a restore, the server may still reject
 * tokens or may seal itself.
 */
export async function sealAfterRestore(job: VaultJob, scratch: ScratchServerConfig): Promise<void> {
  const trySeal = () =>
    sealScratch(job, scratch).then(
      () => true,
      () => false,
    )
  const timeoutMs = parseDurationMs(job.config.timeouts.request)
  if (!(await becomesTrue(trySeal, { timeoutMs, label: 'the server to be sealed', signal: job.signal })))
    await sealScratch(job, scratch)
}

type UnsealJob = VaultJob & Pick<VerifyJob<VaultSourceConfig>, 'manifest'>

/** Unseals the scratch server with `scratch.unsealKeys` if it is sealed, and waits until it is active. */
export async function ensureUnsealed(job: UnsealJob, vault: VaultClient): Promise<void> {
  const { url, timeouts, signal } = vault
  const status = await vault.readSealStatus()
  if (!status.initialized)
    throw errors.sourceUnfit(`Cannot use the scratch server ${url}: it is not initialised`, {
      object: url,
      next: 'initialise and unseal it once',
    })
  if (status.sealed) await unseal(job, vault, status)
  const isActive = async () =>
    (await vault.request('GET', 'sys/health', { accept: [429, 472, 473, 503] })).status === 200
  await until(isActive, { timeoutMs: timeouts.request, label: `the scratch server ${url} to become active`, signal })
}

/**
 * Unseals the scratch server with the keys in `scratch.unsealKeys`. The list may hold several generations of keys, so
 * every group of `threshold` consecutive keys is tried.
 */
async function unseal(
  { config, secret, manifest }: UnsealJob,
  vault: VaultClient,
  { type, t: threshold }: SealStatus,
): Promise<void> {
  const keys = await Promise.all((config.scratch?.unsealKeys ?? []).map((reference) => secret(reference)))
  let reason = `it needs ${threshold} keys`
  for (let first = 0; first + threshold <= keys.length; first += 1) {
    await vault.request('PUT', 'sys/unseal', { json: { reset: true } })
    for (const key of keys.slice(first, first + threshold))
      await vault.request('PUT', 'sys/unseal', { json: { key } }).catch((error: unknown) => {
        if (!hasHttpStatus(error, 400, 500)) throw error
        reason = error.message
      })
    if (!(await vault.readSealStatus()).sealed) return
  }
  // A server can keep its earlier threshold in memory after a restore: https://github.com/hashicorp/vault/issues/24975
  const recorded = manifest.inventory?.['seal']?.['threshold'] ?? threshold
  if (recorded !== threshold)
    throw errors.notVerifiable(
      `Cannot unseal the scratch server ${vault.url}: its key threshold is ${threshold}, but that of the backup is ${recorded}`,
      {
        object: vault.url,
        next: 'restart the scratch server, so that it reads the restored threshold, then verify again; if it still has other keys, unseal it once manually',
      },
    )
  const kind = type === 'shamir' ? 'unseal' : 'recovery'
  const keyAdvice = `add the ${threshold} ${kind} keys that the source had at the time of the backup to scratch.unsealKeys; if the scratch server has its own keys, unseal it once manually`
  // With auto-unseal, the server first decrypts its copy of the recovery key with the seal.
  const hasSealFailed = type !== 'shamir' && /failed to decrypt/.test(reason)
  throw errors.sourceUnfit(
    `Cannot unseal the scratch server ${vault.url} with its ${kind} keys from scratch.unsealKeys: ${reason}`,
    {
      object: vault.url,
      next: hasSealFailed ? `${adviseOnSeal(type)}; it needs the same key as the source` : keyAdvice,
    },
  )
}
