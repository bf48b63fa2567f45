/** Capture and upload of one point, by whichever driver; and what a try takes back that nobody waits for any more. */
import { Context } from '@temporalio/activity'
import { selectBasePoint } from '../src/catalog/base.ts'
import { reservationKey } from '../src/catalog/keys.ts'
import { type StagedBackup, writeStagedBackup } from '../src/catalog/staged.ts'
import { listRecipients } from '../src/config/recipients.ts'
import type { SourceConfig } from '../src/config/schema.ts'
import type { PointKind } from '../src/core/ids.ts'
import type { ArtifactSink, SnapshotHandle } from '../src/drivers/driver.ts'
import { isStaged } from '../src/drivers/registry.ts'
import { createArtifactSink } from '../src/pipeline/capture.ts'
import { createArtifactSource } from '../src/pipeline/read.ts'
import { type AttemptContext, withProgress } from './context.ts'
import { getSlotRequest } from './long-steps.ts'
import { openSourceRepository, type Services, getSourceConfig } from './services.ts'

/** Identifies a recovery point, which may not be published yet. */
export interface BackupRef {
  source: string
  id: string
}
export interface CaptureInput extends BackupRef {
  kind: PointKind
  /** Versions of the server and the tools, from the preflight. */
  versions: Record<string, string>
}

/** Creates the helpers that store the data of a recovery point, shared by backup and import. */
export function createCapture(services: Services) {
  const { config } = services
  const open = (source: string) => openSourceRepository(services, source)
  /** Lists the pgBackRest labels of a source's recovery points. Other engines have no labels. */
  const listLabels = async (source: string): Promise<string[]> =>
    'stanza' in getSourceConfig(config, source)
      ? (await (await open(source)).catalog.listPoints(source)).flatMap(({ label }) => label ?? [])
      : []

  /** Lists the labels of all sources that share the stanza. Ids are timestamps, so two of these sources may use the same id. */
  const labelsOfStanza = async (name: string): Promise<string[]> => {
    const one = getSourceConfig(config, name)
    const shares = (other: SourceConfig) => 'stanza' in one && 'stanza' in other && other.stanza === one.stanza
    const sharing = Object.keys(config.sources).filter((other) => shares(getSourceConfig(config, other)))
    return (await Promise.all(sharing.map(listLabels))).flat()
  }

  /**
   * Removes the engine's backup and snapshot if the workflow has abandoned the recovery point. Must run after the attempt's last write,
   * because the workflow's own cleanup may already be over.
   */
  const discardIfAbandoned = async (context: AttemptContext, source: string, id: string): Promise<void> => {
    const { store, catalog } = await open(source)
    if ((await store.head(reservationKey(source, id))) || (await catalog.hasManifest(source, id))) return
    await (await services.repositoryDriver(source, context.host)).discardCapture?.(context, id, await labelsOfStanza(source))
    if (isStaged(getSourceConfig(config, source).driver)) await (await services.driver(source)).removeSnapshot?.(context, id)
  }

  /** Runs `take` within the repository's concurrency limit, and stores its result as the staging record that `publish` reads. */
  const stageWith = async (context: AttemptContext, { source, id }: BackupRef, take: (sink: ArtifactSink) => Promise<StagedBackup>) => {
    const { store, catalog } = await open(source)
    const { attempt } = context
    const configured = getSourceConfig(config, source)
    const { bandwidth, turns } = services.limits(configured.repository)
    const sink = createArtifactSink({
      store,
      prefix: `holdfast/v1/${source}/${id}/data/`,
      attempt,
      recipients: listRecipients(config.encryption),
      signal: context.signal,
      onProgress: context.onProgress,
      bandwidth,
      ...('compressionLevel' in configured && { compressionLevel: configured.compressionLevel }),
    })
    const captureAndStage = async () => {
      const captured = await take(sink)
      return { captured, digest: await writeStagedBackup(store, { source, id, attempt }, captured) }
    }
    const runWithinLimit = async () => {
      if (!turns) return captureAndStage()
      const onWait = (behind: string[]) =>
        context.onProgress({ phase: `waiting for other backups to the repository ${configured.repository}`, behind })
      return turns.run(captureAndStage, { ...getSlotRequest(Context.current()), onWait })
    }
    // A stale attempt may get here long after its workflow has ended. It must then delete its own data.
    const { captured, digest } = await runWithinLimit().catch(async (error: unknown) => {
      await catalog.settle(source, id).catch(() => {})
      await discardIfAbandoned(context, source, id).catch(() => {})
      throw error
    })
    await catalog.settle(source, id)
    await discardIfAbandoned(context, source, id)
    const storedBytes = captured.storedBytes ?? captured.artifacts.reduce((sum, artifact) => sum + artifact.storedBytes, 0)
    const { sizeBytes, fileCount, warnings, omissions = [] } = captured
    return { attempt, digest, sizeBytes, storedBytes, fileCount, warnings, omissions }
  }

  const capture = async ({ source, id, kind, versions, snapshot }: CaptureInput & { snapshot?: SnapshotHandle }) =>
    withProgress(async (context) => {
      const { store, catalog } = await open(source)
      const driver = await services.driver(source)
      const startedAt = new Date().toISOString()
      const { attempt } = context
      return stageWith(context, { source, id }, async (sink) => {
        const { sharesObjects, incremental } = driver.capabilities
        const backup = { source, kind, incremental, recipients: listRecipients(config.encryption) }
        const { base, warning } = sharesObjects ? await selectBasePoint(catalog, store, backup) : {}
        const known = await listLabels(source)
        const { identityFile } = config.encryption
        const baseSource = createArtifactSource({ store, identityFile, headersOf: catalog.headers(), signal: context.signal })
        const { checkpoint, keep } = context
        const kept = checkpoint && { checkpoint, source: baseSource }
        const request = {
          id,
          kind,
          attempt,
          known,
          keep,
          ...(kept && { kept }),
          ...(base && { base, baseSource }),
          ...(snapshot && { snapshot }),
        }
        const captured = await driver.capture(context, request, sink)
        return { ...captured, ...(warning && { warnings: [warning, ...captured.warnings] }), versions, startedAt }
      })
    })

  return { capture, stageWith, labelsOfStanza }
}
