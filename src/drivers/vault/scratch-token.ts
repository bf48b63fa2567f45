/** Checks that a token will be able to seal the scratch server again after a restore. */
import { createHash } from 'node:crypto'
import { errors, messageOf } from '../../core/errors.ts'
import type { Inventory, Manifest } from '../../core/records.ts'
import { type VaultResponse, sourceEndpoint, type VaultClient, type VaultSourceContext, withVault } from './client.ts'

const HOUR_MS = 3_600_000
const TOKEN_INVENTORY_KEY = 'scratch token'

/**
 * After a restore, the scratch server has the source's tokens as of the backup. A token that is newer or has expired could not seal it, and
 * the restored secrets would stay readable. Call this before unsealing.
 *
 * @throws SOURCE_UNFIT if the token may not be valid after the restore.
 */
export async function requireSealingToken(
  vaultContext: VaultSourceContext,
  { consistency, inventory }: Manifest,
  signal: AbortSignal,
): Promise<void> {
  const scratch = vaultContext.config.scratch
  if (!scratch) return
  const { status, body } = await lookUpToken(vaultContext, signal).catch(async (error: unknown): Promise<VaultResponse> => {
    signal.throwIfAborted()
    // If the source is unavailable, use the expiry recorded at backup time, so that its backups can still be verified.
    const { digest, ends } = inventory?.[TOKEN_INVENTORY_KEY] ?? {}
    if (digest === (await tokenDigest(vaultContext))) return { status: 200, body: { data: { expire_time: ends } } }
    throw errors.sourceUnfit(
      `Cannot restore to the scratch server ${scratch.url}: its token might not seal it again. The backup has no record of this token, and the lookup on the source failed: ${messageOf(error)}`,
      {
        object: scratch.url,
        cause: error,
        next: 'try again when the source answers, or set scratch.restoredToken as it was at the backup; without scratch, a restore gives you the snapshot as a file',
      },
    )
  })
  const { creation_time = 0, issue_time = '', last_renewal: renewed = '', expire_time: end } = (body['data'] ?? {}) as TokenLookupData
  const backup = Date.parse(String(consistency.time))
  const createdAt = Date.parse(issue_time) || creation_time * 1000
  const why =
    (status === 403 && 'it is not valid there, or lacks the policy "default"') ||
    (createdAt > backup && 'it was created after the backup') ||
    (end && Date.parse(end) < Date.now() + HOUR_MS && `it ends at ${end}`) ||
    (end && Date.parse(renewed) > backup && 'it was renewed after the backup, and ends earlier there')
  if (!why) return
  throw errors.sourceUnfit(
    `Cannot restore to the scratch server ${scratch.url}: no token could seal it again. The token for it was looked up on the source: ${why}`,
    {
      object: scratch.url,
      next: 'set scratch.restoredToken to a token of the source that does not end, or not soon, then take a backup and verify that',
    },
  )
}

/**
 * Returns an inventory entry with the token's digest and expiry, for verifications while the source is down. A failed lookup returns no
 * entry and does not fail the backup.
 */
export async function recordToken(vaultContext: VaultSourceContext, signal: AbortSignal): Promise<Inventory> {
  const reply = vaultContext.config.scratch && (await lookUpToken(vaultContext, signal).catch(() => undefined))
  if (reply?.status !== 200) return {}
  const { expire_time: ends } = (reply.body['data'] ?? {}) as TokenLookupData
  return { [TOKEN_INVENTORY_KEY]: { digest: await tokenDigest(vaultContext), ...(ends && { ends }) } }
}

const restoredTokenReference = ({ config }: VaultSourceContext): string => config.scratch?.restoredToken ?? config.token

/** Truncated to eight hex digits, which is enough to tell tokens apart, because manifests are not secret. */
async function tokenDigest(vaultContext: VaultSourceContext): Promise<string> {
  const token = await vaultContext.secret(restoredTokenReference(vaultContext))
  return createHash('sha256').update(token).digest('hex').slice(0, 8)
}

function lookUpToken(vaultContext: VaultSourceContext, signal: AbortSignal): Promise<VaultResponse> {
  const { namespace: _, ...endpoint } = sourceEndpoint(vaultContext)
  const ask = (vault: VaultClient) => vault.ask('GET', 'auth/token/lookup-self', { accept: [403] })
  return withVault(vaultContext, { ...endpoint, token: restoredTokenReference(vaultContext) }, signal, ask)
}

/** A token that never expires has only `creation_time`, in Unix seconds. */
interface TokenLookupData {
  creation_time?: number
  issue_time?: string
  last_renewal?: string
  expire_time?: string | null
}
