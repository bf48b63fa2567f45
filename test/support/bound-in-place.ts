/** Binds the steps of a restore in place to one repository and directory, so that tests pass only the arguments that vary. */
import type { Manifest } from '../../src/core/records.ts'
import type { DriverRestoreOptions } from '../../src/drivers/job.ts'
import type { InPlaceRequest, Source } from '../../src/drivers/source.ts'
import { createArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { contextFor, type Repository } from '../conformance/driver.ts'

export type BoundInPlace = ReturnType<typeof bindInPlace>

export function bindInPlace({ inPlace, kind }: Source, { store, identity }: Repository, dir: string) {
  if (!inPlace) throw new Error(`${kind} cannot restore in place`)
  const request = (manifest: Manifest, { context = contextFor(), ...overrides }: Partial<InPlaceRequest> = {}): InPlaceRequest => {
    const artifacts = createArtifactSource({ store, identityFile: identity.file, signal: context.signal })
    return { context, manifest, artifacts, dir, ...overrides }
  }
  return {
    fingerprint: () => inPlace.fingerprint(contextFor()),
    check: (manifest: Manifest, confirm: string, options?: DriverRestoreOptions) => inPlace.check(request(manifest, { options }), confirm),
    stage: (manifest: Manifest, options?: DriverRestoreOptions) => inPlace.stage(request(manifest, { options })),
    commit: (manifest: Manifest, confirm: string, staged: unknown = null, overrides?: Partial<InPlaceRequest>) =>
      inPlace.commit(request(manifest, overrides), confirm, staged),
    rollback: (manifest: Manifest, options?: DriverRestoreOptions) => inPlace.rollback(request(manifest, { options })),
  }
}
