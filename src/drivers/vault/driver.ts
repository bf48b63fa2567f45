/** Driver that backs up and restores Raft snapshots of Vault and OpenBao. */
import { rejectPointInTimeTarget } from '../kit/manifest.ts'
import type { DriverDependencies, SourceDriver } from '../legacy.ts'
import { backUpVault } from './backup.ts'
import type { VaultSourceConfig } from './config.ts'
import { createVaultInPlaceRestore } from './in-place.ts'
import { preflight } from './preflight.ts'
import { restoreScratch } from './restore.ts'
import { cleanUpScratch } from './scratch.ts'
import type { VaultSourceContext } from './client.ts'
import { verify } from './verify.ts'

export async function createDriver(
  config: VaultSourceConfig,
  { source, secret }: Pick<DriverDependencies, 'source' | 'secret'>,
): Promise<SourceDriver> {
  const vaultContext: VaultSourceContext = { config, source, secret }
  return {
    kind: 'vault',
    capabilities: { pointInTime: false, incremental: false, hostBound: false, parts: false, restoreOptions: ['mode'] },
    preflight: (context) => preflight(vaultContext, context),
    backup: (context, _request, sink) => backUpVault(vaultContext, context, sink),
    async restore(context, manifest, artifacts, { to, dir }) {
      rejectPointInTimeTarget('a snapshot', manifest, to)
      return restoreScratch(vaultContext, context, manifest, artifacts, dir)
    },
    verify: (context, manifest, target, options) => verify(vaultContext, context, manifest, target, options),
    destroy: ({ dir }) => cleanUpScratch(vaultContext, dir),
    inPlace: createVaultInPlaceRestore(vaultContext),
  }
}
