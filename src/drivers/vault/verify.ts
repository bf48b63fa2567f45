/** Verifies a Vault backup: the snapshot's checksums and, if a scratch server is configured, the restored contents. */
import { errors, HoldfastError } from '../../core/errors.ts'
import { createSilentContext } from '../../core/progress.ts'
import type { VerificationCheck } from '../../core/records/schemas.ts'
import type { VerifyJob } from '../../driver-kit/job.ts'
import { runCheck } from '../../driver-kit/checks.ts'
import { encodePath, openVault, toNamespacePrefix, type VaultClient } from './client.ts'
import type { VaultSourceConfig } from './config.ts'
import { compareInventory } from './inventory.ts'
import { snapshotFilePath } from './restore.ts'
import { ensureUnsealed, openScratchJournal, sealScratch } from './scratch-seal.ts'
import { withRestoredToken } from './scratch-token.ts'
import { validateSnapshotFile } from './snapshot-archive.ts'

export async function verify(job: VerifyJob<VaultSourceConfig>): Promise<VerificationCheck[]> {
  const { scratch } = job.config
  const format = (info: object) => JSON.stringify(Object.entries(info).sort(([a], [b]) => (a < b ? -1 : 1)))
  const recorded = format(job.manifest.inventory?.['snapshot'] ?? {})
  const archive = await runCheck(job, 'archive', 'archive', recorded, () =>
    validateSnapshotFile(snapshotFilePath(job.dir)).then(format),
  )
  const journal = await openScratchJournal(job.dir).read()
  if (!scratch || !journal) {
    if (!archive.ok) return [archive]
    throw errors.notVerifiable(
      `Cannot verify ${job.source}: it has no scratch server, so only the checksums were checked`,
      {
        next: `set sources.${job.source}.scratch to a Vault server whose data can be overwritten`,
      },
    )
  }
  if (journal.damaged !== undefined) return [archive, serverCheck(false, journal.damaged)]

  const vault = await openVault(job, withRestoredToken(job, scratch))
  const contents = await checkRestoredServer(job, vault).catch((error: unknown) => {
    if (job.signal.aborted || !(error instanceof HoldfastError) || error.retryable || error.code === 'NOT_VERIFIABLE')
      throw error
    return [serverCheck(false, `${error.message} (${error.next})`)]
  })
  // The server is sealed even if the job is cancelled meanwhile.
  const seal = () => sealScratch({ ...job, ...createSilentContext() }, scratch).then(() => 'sealed')
  return [archive, ...contents, await runCheck(job, 'sealed-again', 'scratch sealed again', 'sealed', seal)]
}

function serverCheck(ok: boolean, actual: string): VerificationCheck {
  return {
    id: 'server-unseals',
    name: 'restored on a server',
    ok,
    expected: 'unseals with the keys of the source',
    actual,
  }
}

async function checkRestoredServer(
  job: VerifyJob<VaultSourceConfig>,
  vault: VaultClient,
): Promise<VerificationCheck[]> {
  job.onProgress({ phase: 'unseal scratch server' })
  await ensureUnsealed(job, vault)
  const checks = [serverCheck(true, `unsealed ${vault.url}`), ...(await compareInventory(job, vault))]
  const describe = (exists: boolean) => (exists ? 'exists' : 'missing')
  for (const { name, read, exists } of job.checks) {
    // Only the existence of the path is checked. The secret's value is never recorded.
    const probe = async () =>
      describe(
        (await vault.request('GET', encodePath(toNamespacePrefix(job.config.namespace) + read), { accept: [404] }))
          .status !== 404,
      )
    checks.push({ ...(await runCheck(job, 'user-check', name, describe(exists !== false), probe)), object: name })
  }
  return checks
}
