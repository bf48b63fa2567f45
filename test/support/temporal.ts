/** Test fixture for the Temporal driver: a server with a sample namespace, a repository and inspection helpers. */
import { mkdir, mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import type { Client } from '@temporalio/client'
import { openTemporalSample, type TemporalSample } from '../../scripts/sources/temporal.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import { requireManifestPart } from '../../src/driver-kit/manifest.ts'
import type { Source } from '../../src/drivers/source.ts'
import type { ArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import {
  type BundleIndexLine,
  getHistoryCoverage,
  historiesPath,
  indexPart,
  readIndexLines,
} from '../../src/drivers/temporal/bundles.ts'
import { temporalSource, type TemporalSourceConfig } from '../../src/drivers/temporal/config.ts'
import { driver as temporalDriver } from '../../src/drivers/temporal/driver.ts'
import { createArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { nextRequest, openRepository, openTestSource, type Repository, takePoint } from '../conformance/driver.ts'

type BundleLimits = TemporalSourceConfig['bundleLimits']

export interface TemporalBench {
  sample: TemporalSample
  repository: Repository
  scratch: string
  source: ArtifactSource
  /** By default the orchestrator is the `default` namespace of the same server. */
  driver(more?: object, orchestrator?: { address: string; namespace: string }, limits?: BundleLimits): Source
  take(base?: Manifest, more?: object, limits?: BundleLimits): Promise<Manifest>
  /**
   * Downloads the bundles of the recovery point into a temporary directory and runs the callback on them. Starts no
   * server.
   */
  withHistories<T>(
    manifest: Manifest,
    look: (place: { dir: string; lines: (BundleIndexLine & { part: string })[] }) => Promise<T>,
  ): Promise<T>
  close(): Promise<void>
}

export async function openTemporalBench(): Promise<TemporalBench> {
  const scratch = await mkdtemp(join(tmpdir(), 'holdfast-scratch-'))
  const repository = await openRepository()
  const sample = await openTemporalSample(scratch)
  const source = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
  const driver: TemporalBench['driver'] = (more = {}, orchestrator, limits) => {
    const config = temporalSource.parse({ driver: 'temporal', repository: 'hot', ...sample.config, ...more })
    const own = orchestrator ?? { address: sample.server.address, namespace: 'default' }
    return openTestSource(temporalDriver, { ...config, bundleLimits: limits }, { orchestrator: own })
  }
  return {
    sample,
    repository,
    scratch,
    source,
    driver,
    take: (base, more, limits) =>
      takePoint(driver(more, undefined, limits), repository, {
        ...nextRequest(),
        ...(base && { base, kind: 'incremental' as const }),
      }),
    async withHistories(manifest, look) {
      const dir = await mkdtemp(join(scratch, 'histories-'))
      for (const part of Object.keys(getHistoryCoverage(manifest).bundles).flatMap((bundle) => [
        bundle,
        indexPart(bundle),
      ])) {
        await mkdir(dirname(historiesPath(dir, part)), { recursive: true })
        await source.toFile(requireManifestPart(manifest, part), historiesPath(dir, part))
      }
      const lines: (BundleIndexLine & { part: string })[] = []
      for await (const { line, file } of readIndexLines(manifest, dir))
        lines.push({ ...line, part: file.slice(join(dir, 'histories/').length) })
      return look({ dir, lines })
    },
    async close() {
      await sample.close()
      for (const folder of [scratch, repository.dir]) await rm(folder, { recursive: true, force: true })
    },
  }
}

/**
 * Returns the paused state, notes and spec of each sample schedule that exists. Describes them by ID, because the
 * schedule list is eventually consistent.
 */
export async function describeSampleSchedules(
  { connection: { workflowService } }: Client,
  namespace: string,
): Promise<Record<string, { paused: boolean; notes: string; spec: string }>> {
  const found: Record<string, { paused: boolean; notes: string; spec: string }> = {}
  for (const scheduleId of ['campaign', 'cleanup', 'report']) {
    const described = await workflowService.describeSchedule({ namespace, scheduleId }).catch(() => undefined)
    const { paused, notes } = described?.schedule?.state ?? {}
    if (described)
      found[scheduleId] = {
        paused: paused === true,
        notes: notes ?? '',
        spec: JSON.stringify(described.schedule?.spec),
      }
  }
  return found
}
