/** Read-only checks that a Vault can be backed up and restored. */
import { isUnencryptedRemoteUrl } from '../../util/network/http.ts'
import type { PreflightResult, SourcePreflightCheck } from '../../driver-kit/job.ts'
import { noteCheck, requiredCheck } from '../../driver-kit/checks.ts'
import {
  FORCE_SNAPSHOT_PATH,
  openVault,
  SNAPSHOT_PATH,
  toNamespacePrefix,
  type VaultClient,
  type VaultJob,
} from './client.ts'

/**
 * The size estimate for a Vault backup: roughly the size of an empty snapshot. The API does not report the real size in
 * advance.
 */
const ESTIMATED_SNAPSHOT_BYTES = 64 * 1024

export async function preflight(job: VaultJob): Promise<PreflightResult> {
  job.onProgress({ phase: 'preflight' })
  const { url, scratch } = job.config
  const vault = await openVault(job)
  const { sealed, initialized, type, version, storage_type: storage } = await vault.readSealStatus()
  const checks = [
    initialized
      ? requiredCheck('seal', !sealed, `${sealed ? 'sealed' : 'unsealed'} (${type} seal)`, 'unseal the server')
      : requiredCheck('seal', false, 'not initialised', 'initialise and unseal the server'),
    requiredCheck(
      'storage',
      storage === undefined || storage === 'raft',
      storage ?? 'not reported',
      'only Raft storage can be backed up with this driver: back up other storage directly',
    ),
    ...(sealed ? [] : await checkPolicies(vault, toNamespacePrefix(job.config.namespace))),
    noteCheck(
      'scratch',
      scratch !== undefined,
      scratch?.url ?? 'none: only the checksums of a snapshot can be verified, not a restore',
      'set "scratch" to another Vault server, with the unseal keys of the source',
    ),
  ]
  const unencrypted = [url, scratch?.url].filter(isUnencryptedRemoteUrl).join(', ')
  if (unencrypted)
    checks.push(
      noteCheck(
        'encryption',
        false,
        `tokens are sent unencrypted to ${unencrypted}`,
        'enable TLS, and use the https address',
      ),
    )
  return { versions: { vault: version }, estimateBytes: ESTIMATED_SNAPSHOT_BYTES, checks }
}

const listPolicies = (prefix: string) => [
  { path: SNAPSHOT_PATH, anyOf: ['read'], check: requiredCheck, purpose: 'a backup' },
  { path: SNAPSHOT_PATH, anyOf: ['create', 'update'], check: noteCheck, purpose: 'a restore in place' },
  {
    path: FORCE_SNAPSHOT_PATH,
    anyOf: ['create', 'update'],
    check: noteCheck,
    purpose: 'a restore from another cluster',
  },
  { path: `${prefix}sys/mounts`, anyOf: ['read'], check: noteCheck, purpose: 'verifying the secret engines' },
  { path: `${prefix}sys/auth`, anyOf: ['read'], check: noteCheck, purpose: 'verifying the auth methods' },
]

async function checkPolicies(vault: VaultClient, prefix: string): Promise<SourcePreflightCheck[]> {
  type Capabilities = Record<string, string[]>
  const policies = listPolicies(prefix)
  const paths = [...new Set(policies.map(({ path }) => path))]
  const { body } = await vault.request<Capabilities & { data?: Capabilities }>('POST', 'sys/capabilities-self', {
    json: { paths },
  })
  return policies.map(({ path, anyOf, check, purpose }) => {
    const granted = (body.data ?? body)[path] ?? []
    const ok = ['root', ...anyOf].some((capability) => granted.includes(capability))
    const policy = `path "${path}" { capabilities = ["${anyOf.join('", "')}"] }`
    return check(
      `policy for ${purpose}`,
      ok,
      `${path}: ${granted.join(', ') || 'nothing'}`,
      `add to a policy of the token: ${policy}`,
    )
  })
}
