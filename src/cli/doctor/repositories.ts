/** Checks that each repository is reachable, uses TLS, and provides the storage guarantees that Holdfast relies on. */
import type { Config, RepositoryConfig } from '../../config/schema.ts'
import { openStore } from '../../repository/stores/open.ts'
import { probeStore } from '../../repository/stores/probe.ts'
import type { Store } from '../../repository/stores/store.ts'
import type { DoctorRecorder } from './checks.ts'
import { checkUrlTls } from './tls.ts'

/** The user is waiting. Two attempts are enough to distinguish an outage from a transient error. */
const RETRY_POLICY = { attempts: 2, firstPauseMs: 500 }

export async function checkRepositories({ repositories }: Config, findings: DoctorRecorder): Promise<void> {
  for (const [name, repository] of Object.entries(repositories)) {
    if (repository.type === 's3' && repository.endpoint) {
      const { detail, next } = checkUrlTls(repository.endpoint)
      findings.say(!next, name, 'TLS', detail, next ?? '')
    }
    await findings.guard(name, 'reachable', async () => {
      const store = await openStore(name, withoutEmulation(repository), RETRY_POLICY)
      try {
        await checkStore(name, store, findings)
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

async function checkStore(name: string, store: Store, findings: DoctorRecorder): Promise<void> {
  // Fail early if listing fails. Otherwise every probe would report the same error.
  for await (const _ of store.list('holdfast/v1/')) break
  findings.well(name, 'reachable', store.name)
  await findings.guard(name, 'repository ID', async () => {
    await store.checkId?.()
    findings.well(name, 'repository ID', 'the repository has the configured ID')
    await reportProbes(name, store, findings)
  })
}

async function reportProbes(name: string, store: Store, findings: DoctorRecorder): Promise<void> {
  for (const { name: probe, ok, detail, next } of await probeStore(store)) {
    findings.say(ok, name, probe.replace(/^store: /, ''), detail, next ?? 'check the repository')
  }
}
