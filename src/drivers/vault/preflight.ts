/** Read-only checks that a Vault can be backed up and restored. */
import type { PreflightResult } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import { SNAPSHOT_PATH } from './backup.ts'
import { type SealStatus, readSealStatus } from './inventory.ts'
import { sourceEndpoint, type VaultClient, type VaultSourceContext, withVault } from './client.ts'

type PreflightCheck = PreflightResult['checks'][number]

const FORCE_SNAPSHOT_PATH = `${SNAPSHOT_PATH}-force`
/** The API does not report the snapshot size in advance, so this is roughly the size of an empty snapshot. */
const ESTIMATED_SNAPSHOT_BYTES = 64 * 1024

export async function preflight(vaultContext: VaultSourceContext, context: DriverContext): Promise<PreflightResult> {
  context.onProgress({ phase: 'preflight' })
  return withVault(vaultContext, sourceEndpoint(vaultContext), context.signal, async (vault) => {
    const status = await readSealStatus(vault)
    const rights = status.sealed ? [] : await checkPolicies(vault)
    return {
      versions: { vault: status.version },
      estimateBytes: ESTIMATED_SNAPSHOT_BYTES,
      checks: [checkSeal(status), checkStorage(status), ...rights, checkScratchConfigured(vaultContext), ...checkTls(vaultContext)],
    }
  })
}

function checkSeal({ sealed, initialized, type }: SealStatus): PreflightCheck {
  return {
    name: 'seal',
    ok: !sealed && initialized,
    required: true,
    detail: initialized ? `${sealed ? 'sealed' : 'unsealed'}, by ${type}` : 'not initialised',
    next: initialized ? 'unseal it' : 'initialise and unseal it',
  }
}

function checkStorage({ storage_type: storage }: SealStatus): PreflightCheck {
  return {
    name: 'storage',
    ok: storage === undefined || storage === 'raft',
    required: true,
    detail: storage ?? 'not told',
    next: 'only Raft storage can be backed up with this driver: back up other storage directly',
  }
}

async function checkPolicies(vault: VaultClient): Promise<PreflightCheck[]> {
  const wanted = [
    { path: SNAPSHOT_PATH, any: ['read'], required: true, why: 'a backup' },
    { path: SNAPSHOT_PATH, any: ['create', 'update'], required: false, why: 'a restore over it' },
    { path: FORCE_SNAPSHOT_PATH, any: ['create', 'update'], required: false, why: 'a restore from another cluster' },
    { path: 'sys/mounts', any: ['read'], required: false, why: 'verification compares the secret engines' },
    { path: 'sys/auth', any: ['read'], required: false, why: 'verification compares the login methods' },
  ]
  const paths = [...new Set(wanted.map(({ path }) => path))]
  const { body } = await vault.ask('POST', 'sys/capabilities-self', { body: { paths } })
  const has = (body['data'] ?? body) as Record<string, string[]>
  return wanted.map(({ path, any, required, why }) => {
    const capabilities = has[path] ?? []
    const ok = capabilities.includes('root') || any.some((one) => capabilities.includes(one))
    return {
      name: `policy for ${why}`,
      ok,
      required,
      report: 'note',
      detail: `${path}: ${capabilities.join(', ') || 'nothing'}`,
      next: `add to a policy of the token: ${formatPolicy(path, any)}`,
    }
  })
}

const formatPolicy = (path: string, need: readonly string[]): string =>
  `path "${path}" { capabilities = [${need.map((one) => `"${one}"`).join(', ')}] }`

function checkScratchConfigured({ config }: VaultSourceContext): PreflightCheck {
  return {
    name: 'scratch',
    ok: config.scratch !== undefined,
    required: false,
    report: 'note',
    detail: config.scratch ? config.scratch.url : 'none: only the checksums of a snapshot can be verified, not a restore',
    next: 'set scratch of the source to another Vault server, with the unseal keys of the source',
  }
}

function checkTls({ config }: VaultSourceContext): PreflightCheck[] {
  const open = [config.url, config.scratch?.url].filter(
    (url) => url?.startsWith('http:') && !/^(127\.|localhost$|\[::1\])/.test(new URL(url).hostname),
  )
  if (open.length === 0) return []
  return [
    {
      name: 'encryption',
      ok: false,
      required: false,
      report: 'note',
      detail: `tokens are sent unencrypted to ${open.join(', ')}`,
      next: 'enable TLS, and use the https address',
    },
  ]
}
