/** Calls the steps of a restore in place with short argument lists. */
import type { DriverContext } from '../../src/core/progress.ts'
import type { Manifest } from '../../src/core/records.ts'
import type { DriverRestoreOptions } from '../../src/drivers/job.ts'
import type { StagedDirectory } from '../../src/drivers/kit/directory-swap.ts'
import type { Source } from '../../src/drivers/source.ts'
import type { ArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { contextFor } from '../conformance/driver.ts'

export type InPlaceSteps = ReturnType<typeof bindInPlaceSteps>

/** Binds the steps of a driver that swaps directories to its artifacts and to the scratch directory `dir`. */
export function bindInPlaceSteps({ inPlace }: Source, artifacts: ArtifactSource, dir: string) {
  if (!inPlace) throw new Error('the source cannot be restored in place')
  const request = (manifest: Manifest, options: DriverRestoreOptions = {}, context: DriverContext = contextFor()) => ({
    context,
    manifest,
    artifacts,
    dir,
    options,
  })
  return {
    fingerprint: () => inPlace.fingerprint(contextFor()),
    check: (manifest: Manifest, confirm: string, options?: DriverRestoreOptions) => inPlace.check(request(manifest, options), confirm),
    async stage(manifest: Manifest, options?: DriverRestoreOptions, context?: DriverContext) {
      const result = await inPlace.stage(request(manifest, options, context))
      return { ...result, staged: JSON.parse(JSON.stringify(result.staged)) as StagedDirectory }
    },
    commit: (manifest: Manifest, confirm: string, staged: StagedDirectory, context?: DriverContext) =>
      inPlace.commit(request(manifest, {}, context), confirm, staged),
    rollback: (manifest: Manifest) => inPlace.rollback(request(manifest)),
  }
}
