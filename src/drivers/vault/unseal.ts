import { parseDurationSeconds } from '../../core/duration.ts'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { until } from '../../process/wait.ts'
import { readSealStatus } from './facts.ts'
import { hasHttpStatus, type VaultClient, type VaultSourceContext } from './server.ts'

/** Unseals the scratch server with `scratch.unsealKeys` if it is sealed, and waits until it is active. */
export async function ensureUnsealed(vaultContext: VaultSourceContext, vault: VaultClient): Promise<void> {
  const { initialized, sealed } = await readSealStatus(vault)
  if (!initialized)
    throw new HoldfastError('SOURCE_UNFIT', `Cannot use the scratch server ${vault.url}: it is not initialised`, {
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
  throw new HoldfastError('SOURCE_UNFIT', `Cannot unseal the scratch server ${vault.url} with scratch.unsealKeys: ${refused}`, {
    object: vault.url,
    next: `add the ${threshold} keys that the source had at the time of the backup to scratch.unsealKeys; if the scratch server has its own keys, unseal it once by hand`,
  })
}
