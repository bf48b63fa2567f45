/** Runs the store conformance suite against fake-gcs-server. */
import { describe } from 'vitest'
import { startFakeGcs } from '../../scripts/toolbox/fake-gcs.ts'
import { lookUpProgram } from '../../scripts/toolbox/find.ts'
import { openBackend } from '../../src/repository/stores/gcs/store.ts'
import { storeConformance } from './store.ts'

describe.skipIf(!lookUpProgram('fake-gcs-server'))('fake-gcs-server', () => {
  storeConformance(
    'gcs',
    async () => {
      const { settings, stop } = await startFakeGcs()
      return { store: openBackend({ ...settings, prefix: 'some/prefix' }), stop }
    },
    { keepsChecksum: false, expiresUploads: true },
  )
})
