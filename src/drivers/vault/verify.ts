/** Verifies a Vault backup: the snapshot's checksums and, if a scratch server is configured, the restored contents. */
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { VerificationCheck, Manifest } from '../../core/records.ts'
import type { RestoredInstance, UserDefinedCheck } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import { validateSnapshotFile } from './snapshot-archive.ts'
import { compareInventory, encodePath } from './inventory.ts'
import { ensureUnsealed, readJournal, restoredScratchEndpoint, sealScratch, snapshotFilePath } from './scratch.ts'
import { type VaultClient, type VaultSourceContext, withVault } from './client.ts'

export interface VaultVerifyOptions {
  depth: 'restore' | 'full'
  checks: readonly UserDefinedCheck[]
}

const SERVER_CHECK_NAME = 'restored on a server'

export async function verify(
  vaultContext: VaultSourceContext,
  context: DriverContext,
  manifest: Manifest,
  { dir }: Pick<RestoredInstance, 'dir'>,
  options: VaultVerifyOptions,
): Promise<VerificationCheck[]> {
  const archive = await checkArchive(manifest, dir)
  const endpoint = restoredScratchEndpoint(vaultContext)
  const journal = await readJournal(dir)
  if (!endpoint || journal?.url === undefined)
    return [archive, failedServerCheck('the source has no scratch server, so only the checksums were checked')]
  if (journal.damaged !== undefined) return [archive, failedServerCheck(journal.damaged)]
  const found = await withVault(vaultContext, endpoint, context.signal, async (vault) => {
    try {
      return await checkRestoredServer(vaultContext, context, manifest, vault, options)
    } catch (error) {
      if (context.signal.aborted || !(error instanceof HoldfastError) || error.retryable) throw error
      return [failedServerCheck(messageOf(error))]
    }
  })
  return [archive, ...found, await checkResealed(vaultContext)]
}

const failedServerCheck = (actual: string): VerificationCheck => ({
  name: SERVER_CHECK_NAME,
  ok: false,
  expected: 'opens with the keys of the source',
  actual,
})

async function checkArchive({ inventory = {} }: Manifest, dir: string): Promise<VerificationCheck> {
  const text = (facts: object) => JSON.stringify(Object.entries(facts).sort(([a], [b]) => (a < b ? -1 : 1)))
  const expected = text(inventory['snapshot'] ?? {})
  const actual = await validateSnapshotFile(snapshotFilePath(dir)).then(text, messageOf)
  return { name: 'archive', ok: actual === expected, expected, actual }
}

async function checkRestoredServer(
  vaultContext: VaultSourceContext,
  context: DriverContext,
  manifest: Manifest,
  vault: VaultClient,
  options: VaultVerifyOptions,
): Promise<VerificationCheck[]> {
  context.onProgress({ phase: 'open scratch' })
  await ensureUnsealed(vaultContext, vault)
  const results: VerificationCheck[] = [
    { name: SERVER_CHECK_NAME, ok: true, expected: 'opens with the keys of the source', actual: `opened ${vault.url}` },
  ]
  results.push(...(await compareInventory(vault, manifest, options.depth, () => context.onProgress({ phase: 'compare' }))))
  for (const check of options.checks) results.push(await runUserCheck(vault, check))
  return results
}

/** Checks only whether the path exists. The secret's value is never recorded. */
async function runUserCheck(vault: VaultClient, check: UserDefinedCheck): Promise<VerificationCheck> {
  const describeExistence = (exists: boolean) => (exists ? 'there' : 'not there')
  const { name } = check
  const expected = describeExistence(check['exists'] !== false)
  try {
    const { status } = await vault.ask('GET', encodePath(String(check['read'])), { accept: [404] })
    const actual = describeExistence(status !== 404)
    return { name, ok: actual === expected, expected, actual }
  } catch (error) {
    // A failed request fails the check.
    if (vault.signal?.aborted || !(error instanceof HoldfastError)) throw error
    return { name, ok: false, expected, actual: messageOf(error) }
  }
}

async function checkResealed(vaultContext: VaultSourceContext): Promise<VerificationCheck> {
  const actual = await sealScratch(vaultContext).then(
    () => 'sealed',
    (error: unknown) => messageOf(error),
  )
  return { name: 'scratch sealed again', ok: actual === 'sealed', expected: 'sealed', actual }
}
