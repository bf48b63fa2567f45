import { parseDurationSeconds } from '../../core/duration.ts'
import { HoldfastError } from '../../core/errors.ts'
import { becomesTrue } from '../../process/wait.ts'
import { readSealStatus } from './facts.ts'
import type { VaultClient, VaultSourceContext } from './server.ts'

/**
 * Runs `restore` and confirms that the server applied the snapshot. The HTTP status is sent before the restore, and any write advances the
 * Raft index, so neither confirms it. Instead, a marker is written to the token's cubbyhole first. No snapshot contains the marker, so a
 * restore removes it.
 *
 * @returns True once the marker is gone. False if the token has no cubbyhole (a batch token, or a token without the `default` policy).
 * @throws VERIFY_FAILED if the marker remains or cannot be read.
 */
export async function restoreWithMarker(
  { config }: VaultSourceContext,
  vault: VaultClient,
  restore: () => Promise<void>,
): Promise<boolean> {
  const path = `cubbyhole/holdfast-restore-${crypto.randomUUID()}`
  const { status } = await vault.ask('PUT', path, { body: { purpose: 'removed by a restore' }, accept: [400, 403, 404] })
  // A 403 after the restore means that the token is newer than the snapshot.
  const readStatus = async () => (await vault.ask('GET', path, { accept: [403, 404] })).status
  if (status >= 300 || (await readStatus()) !== 200) return restore().then(() => false)
  try {
    await restore()
    // The server may refuse requests while it restores.
    const isGone = async () => (await readStatus().catch(() => 200)) !== 200
    const isOver = async () => (await isGone()) || (await readSealStatus(vault).catch(() => undefined))?.sealed === true
    const timeoutMs = parseDurationSeconds(config.timeouts.snapshot) * 1000
    await becomesTrue(isOver, {
      timeoutMs,
      everyMs: 200,
      what: `${vault.url} to restore the snapshot`,
      ...(vault.signal && { signal: vault.signal }),
    })
    if (await isGone()) return true
    throw unconfirmedRestoreError(vault.url, `${path}, which was written before the restore, still exists or cannot be read`)
  } catch (error) {
    await vault.ask('DELETE', path).catch(() => {})
    throw error
  }
}

/** Not retryable: if the restore did happen, another attempt would discard the writes since then. */
export function unconfirmedRestoreError(url: string, reason: string): HoldfastError {
  return new HoldfastError('VERIFY_FAILED', `Cannot confirm that ${url} restored the snapshot: ${reason}`, {
    object: url,
    retryable: false,
    next: 'read the log of the server, unseal it if it is sealed, and check its contents before you start the restore again',
  })
}
