/**
 * Binds the steps of a restore in place to one repository and directory, so that tests pass only the arguments that
 * vary.
 */
import type { Manifest } from '../../src/core/records/schemas.ts'
import type { DriverRestoreOptions } from '../../src/driver-kit/job.ts'
import type { InPlaceRequest, Source } from '../../src/drivers/source.ts'
import { type ArtifactSource, createArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { contextFor, type Repository } from '../conformance/driver.ts'

export type BoundInPlace<Staged = unknown> = ReturnType<typeof bindInPlace<Staged>>

/** `Staged` is the type of the driver's staged value, which passes through JSON as it does in a workflow. */
export function bindInPlace<Staged = unknown>(
  { inPlace, kind }: Source,
  from: Omit<Repository, 'dir'> | ArtifactSource,
  dir: string,
) {
  if (!inPlace) throw new Error(`${kind} cannot restore in place`)
  const request = (
    manifest: Manifest,
    { context = contextFor(), ...overrides }: Partial<InPlaceRequest> = {},
  ): InPlaceRequest => {
    const artifacts =
      'store' in from
        ? createArtifactSource({ store: from.store, identityFile: from.identity.file, signal: context.signal })
        : from
    return { context, manifest, artifacts, dir, ...overrides }
  }
  return {
    fingerprint: () => inPlace.fingerprint(contextFor()),
    check: (manifest: Manifest, confirm: string, options?: DriverRestoreOptions) =>
      inPlace.check(request(manifest, { options }), confirm),
    preview: (manifest: Manifest, options?: DriverRestoreOptions) => inPlace.preview(request(manifest, { options })),
    async stage(manifest: Manifest, options?: DriverRestoreOptions, overrides?: Partial<InPlaceRequest>) {
      const result = await inPlace.stage(request(manifest, { options, ...overrides }))
      return { ...result, staged: JSON.parse(JSON.stringify(result.staged ?? null)) as Staged }
    },
    commit: (manifest: Manifest, confirm: string, staged: unknown = null, overrides?: Partial<InPlaceRequest>) =>
      inPlace.commit(request(manifest, overrides), confirm, staged),
    rollback: (manifest: Manifest, options?: DriverRestoreOptions) => inPlace.rollback(request(manifest, { options })),
  }
}
