/** Checks that each repository is reachable, uses TLS, and provides the storage guarantees that Holdfast relies on. */
import type { Config, RepositoryConfig } from '../../config/schema.ts'
import { openStore } from '../../repository/stores/open.ts'
import { probeStore } from '../../repository/stores/probe.ts'
import type { Store } from '../../repository/stores/store.ts'
import type { DoctorRecorder } from './checks.ts'
import { checkUrlTls } from './tls.ts'

/** The user is waiting. Two attempts are enough to distinguish an outage from a transient error. */
const RETRY_POLICY = { attempts: 2, firstPauseMs: 500 }

export async function checkRepositories({ repositories }: Config, recorder: DoctorRecorder): Promise<void> {
  for (const [name, repository] of Object.entries(repositories)) {
    if (repository.type === 's3' && repository.endpoint) recorder.record(name, 'TLS', checkUrlTls(repository.endpoint))
    await recorder.guard(name, 'reachable', async () => {
      const store = await openStore(name, withoutEmulation(repository), RETRY_POLICY)
      try {
        await checkStore(name, store, recorder)
      } finally {
        store.close()
      }
    })
  }
}

/** Disables the emulation of conditional writes, so that the probes detect a store that ignores them. */
function withoutEmulation(repository: RepositoryConfig): RepositoryConfig {
  return repository.type === 's3' && repository.conditionalWrites === 'auto' ? { ...repository, conditionalWrites: 'native' } : repository
}

async function checkStore(name: string, store: Store, recorder: DoctorRecorder): Promise<void> {
  // Fail early if listing fails. Otherwise every probe would report the same error.
  for await (const _ of store.list('holdfast/v1/')) break
  recorder.pass(name, 'reachable', store.name)
  await recorder.guard(name, 'repository ID', async () => {
    await store.checkId?.()
    recorder.pass(name, 'repository ID', 'the repository has the configured ID')
    for (const probe of await probeStore(store))
      recorder.record(name, probe.name.replace(/^store: /, ''), { ...probe, next: probe.next ?? 'check the repository' })
  })
}
