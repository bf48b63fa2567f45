/**
 * Checks that the configured Vault token can seal the scratch server, a second Vault server to which backups are
 * restored for verification. After a restore, that server accepts only tokens that are contained in the backup.
 */
import { hash } from 'node:crypto'
import { errors, messageOf } from '../../core/errors.ts'
import type { Inventory } from '../../core/records/schemas.ts'
import type { RestoreJob } from '../../driver-kit/job.ts'
import { openVault, type VaultEndpoint, type VaultJob } from './client.ts'
import type { ScratchServerConfig, VaultSourceConfig } from './config.ts'

const HOUR_MS = 3_600_000
const TOKEN_INVENTORY_KEY = 'scratch token'

/**
 * The fields that the driver reads from a Vault token lookup. A token that never expires has only `creation_time`, in
 * Unix seconds.
 */
interface TokenInfo {
  creation_time?: number
  issue_time?: string
  last_renewal?: string
  expire_time?: string | null
}

const restoredTokenReference = ({ config }: VaultJob): string => config.scratch?.restoredToken ?? config.token

/**
 * Returns connection settings that use the source's token. After a restore, the scratch server accepts only tokens of
 * the source.
 */
export const withRestoredToken = (job: VaultJob, { url, tls }: VaultEndpoint) => ({
  url,
  tls,
  token: restoredTokenReference(job),
})

/**
 * Checks that the configured Vault token will be valid on the temporary server that a backup is restored to. Call this
 * function before unsealing that server.
 *
 * Holdfast needs the token to seal the server again, so that the restored secrets do not stay readable. A restored
 * server accepts only unexpired tokens that existed at backup time.
 *
 * @throws SOURCE_UNFIT if the token may not be valid after the restore.
 */
export async function requireSealingToken(
  job: RestoreJob<VaultSourceConfig>,
  { url }: ScratchServerConfig,
): Promise<void> {
  const explainFailedLookup = (error: unknown) => {
    job.signal.throwIfAborted()
    throw errors.sourceUnfit(
      `Cannot restore to the scratch server ${url}: the token may be unable to seal it afterwards. The backup has no record of this token, and the lookup on the source failed: ${messageOf(error)}`,
      {
        object: url,
        cause: error,
        next: 'retry when the source is reachable, or set scratch.restoredToken to its value at backup time; without "scratch", a restore writes the snapshot to a file',
      },
    )
  }

  // The backup's own record comes first: the source may be down or rebuilt, or may have revoked the token since.
  const { digest, ends } = job.manifest.inventory?.[TOKEN_INVENTORY_KEY] ?? {}
  const isRecorded = digest === (await digestToken(job))
  const token = isRecorded ? { expire_time: ends?.toString() } : await lookUpToken(job).catch(explainFailedLookup)
  const problem = findTokenProblem(token, Date.parse(job.manifest.consistency.time))
  if (!problem) return
  throw errors.sourceUnfit(
    `Cannot restore to the scratch server ${url}: it could not be sealed afterwards. There is a problem with the token: ${problem}`,
    {
      object: url,
      next: 'set scratch.restoredToken to a long-lived token of the source, then take and verify a new backup',
    },
  )
}

function findTokenProblem(token: TokenInfo | undefined, backupTime: number): string | undefined {
  if (!token) return 'it is invalid, or lacks the policy "default"'
  const { creation_time = 0, issue_time = '', last_renewal = '', expire_time } = token
  if ((Date.parse(issue_time) || creation_time * 1000) > backupTime) return 'it was created after the backup'
  if (!expire_time) return undefined
  if (Date.parse(expire_time) < Date.now() + HOUR_MS) return `it expires at ${expire_time}`
  return Date.parse(last_renewal) > backupTime
    ? 'it was renewed after the backup, and expires earlier in the snapshot'
    : undefined
}

/**
 * Returns the digest and expiry time of the Vault token that a test restore will use, for the backup's manifest. With
 * these values, a test restore can validate the token even if the live Vault server is down. Returns an empty object if
 * the token lookup fails.
 */
export async function recordToken(job: VaultJob): Promise<Inventory> {
  const token = job.config.scratch && (await lookUpToken(job).catch(() => undefined))
  if (!token) return {}
  return {
    [TOKEN_INVENTORY_KEY]: { digest: await digestToken(job), ...(token.expire_time && { ends: token.expire_time }) },
  }
}

/**
 * Returns the first eight hex digits of the token's SHA-256, enough to tell tokens apart. The digest is truncated
 * because it is stored in the manifest, which is not secret.
 */
const digestToken = async (job: VaultJob): Promise<string> =>
  hash('sha256', await job.secret(restoredTokenReference(job))).slice(0, 8)

/**
 * Looks up the creation and expiry times of a token on the live Vault server. The token is later used to seal the
 * temporary Vault server that a backup is restored to. Returns undefined if the live server rejects the token.
 */
async function lookUpToken(job: VaultJob): Promise<TokenInfo | undefined> {
  const vault = await openVault(job, withRestoredToken(job, job.config))
  const { status, body } = await vault.request<{ data?: TokenInfo }>('GET', 'auth/token/lookup-self', { accept: [403] })
  return status === 403 ? undefined : (body.data ?? {})
}
