/** Runs the store conformance suite against Azurite. */
import { startAzurite } from '../../scripts/toolbox/azurite.ts'
import { createAzureStore } from '../../src/repository/stores/azure/store.ts'
import { storeConformance } from './store.ts'

storeConformance(
  'azure over TLS (Azurite)',
  async () => {
    const { settings, stop } = await startAzurite({ tls: true })
    return { store: await createAzureStore({ ...settings, prefix: 'some/prefix' }), stop }
  },
  { keepsChecksum: false, expiresUploads: true },
)
