/**
 * Opens a source from plain JSON, so that the in-place conformance suite and its child process use the same driver and
 * repository.
 */
import type { SourceConfig } from '../../src/config/schema.ts'
import { resolveSecret } from '../../src/util/settings/secrets.ts'
import { loadDriver } from '../../src/drivers/registry.ts'
import { openSource } from '../../src/drivers/source.ts'
import { createFolderStore } from '../../src/repository/stores/folder/store.ts'
import { createArtifactSource } from '../../src/repository/stream/artifact-source.ts'

export interface SerializedSource {
  /** The parsed configuration of the source. Its secret references are resolved from the environment. */
  config: SourceConfig
  storeDir: string
  identityFile: string
}

/** The step at which the child process killed itself. */
export interface KilledStep {
  name: string
  /** Starts at 1. */
  number: number
  /** True if the driver's method had already returned. */
  hasReturned: boolean
}

export async function openInPlaceSource({ config, storeDir, identityFile }: SerializedSource) {
  const connection = 'connection' in config ? await resolveSecret(config.connection) : ''
  // Only the Temporal driver contacts the orchestrator, to check that it does not restore over it.
  const orchestrator = { address: config.driver === 'temporal' ? config.address : '', namespace: 'default' }
  const source = openSource(await loadDriver(config), {
    source: 'orders',
    config,
    connection,
    secret: resolveSecret,
    orchestrator,
  })
  if (!source.inPlace) throw new Error(`${config.driver} cannot restore in place`)
  const store = await createFolderStore(storeDir)
  return { source, inPlace: source.inPlace, store, artifacts: createArtifactSource({ store, identityFile }) }
}
