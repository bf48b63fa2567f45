/** Capture and upload of one point, by whichever driver; and what a try takes back that nobody waits for any more. */
import { Context } from '@temporalio/activity'
import { chooseBase } from '../src/catalog/base.ts'
import { reservationKey } from '../src/catalog/keys.ts'
import { type Staged, stage } from '../src/catalog/staged.ts'
import { recipientsOf } from '../src/config/recipients.ts'
import type { SourceConfig } from '../src/config/schema.ts'
import type { PointKind } from '../src/core/ids.ts'
import type { ArtifactSink, Snapshot } from '../src/drivers/driver.ts'
import { isStaged } from '../src/drivers/registry.ts'
import { createSink } from '../src/pipeline/capture.ts'
import { createSource } from '../src/pipeline/read.ts'
import { type RunningContext, withProgress } from './context.ts'
import { turnOf } from './long-steps.ts'
import { openSource, type Services, sourceOf } from './services.ts'

/** Identifies a recovery point, which may not be published yet. */
export interface Place {
  source: string
  id: string
}
export interface Capture extends Place {
  kind: PointKind
  /** Versions of the server and the tools, from the preflight. */
  versions: Record<string, string>
}

/** Creates the helpers that store the data of a recovery point, shared by backup and import. */
export function createCapture(services: Services) {
  const { config } = services
  const open = (source: string) => openSource(services, source)
  /** Lists the pgBackRest labels of a source's recovery points. Other engines have no labels. */
  const labelsOf = async (source: string): Promise<string[]> =>
    'stanza' in sourceOf(config, source) ? (await (await open(source)).catalog.listPoints(source)).flatMap(({ label }) => label ?? []) : []

  /** Lists the labels of all sources that share the stanza. Ids are timestamps, so two of these sources may use the same id. */
  const labelsOfStanza = async (name: string): Promise<string[]> => {
    const one = sourceOf(config, name)
    const shares = (other: SourceConfig) => 'stanza' in one && 'stanza' in other && other.stanza === one.stanza
    const sharing = Object.keys(config.sources).filter((other) => shares(sourceOf(config, other)))
    return (await Promise.all(sharing.map(labelsOf))).flat()
  }

  /**
   * Removes the engine's backup and snapshot if the workflow has abandoned the recovery point. Must run after the attempt's last write,
   * because the workflow's own cleanup may already be over.
   */
  const forsake = async (context: RunningContext, source: string, id: string): Promise<void> => {
    const { store, catalog } = await open(source)
    if ((await store.head(reservationKey(source, id))) || (await catalog.hasManifest(source, id))) return
    await (await services.repositoryDriver(source, context.host)).discardCapture?.(context, id, await labelsOfStanza(source))
    if (isStaged(sourceOf(config, source).driver)) await (await services.driver(source)).removeSnapshot?.(context, id)
  }

  /** Runs `take` within the repository's concurrency limit, and stores its result as the staging record that `publish` reads. */
  const stageWith = async (context: RunningContext, { source, id }: Place, take: (sink: ArtifactSink) => Promise<Staged>) => {
    const { store, catalog } = await open(source)
    const { attempt } = context
    const configured = sourceOf(config, source)
    const { bandwidth, turns } = services.limits(configured.repository)
    const sink = createSink({
      store,
      prefix: `holdfast/v1/${source}/${id}/data/`,
      attempt,
      recipients: recipientsOf(config.encryption),
      signal: context.signal,
      onProgress: context.onProgress,
      bandwidth,
      ...('compressionLevel' in configured && { compressionLevel: configured.compressionLevel }),
    })
    const whole = async () => {
      const captured = await take(sink)
      return { captured, digest: await stage(store, { source, id, attempt }, captured) }
    }
    const inTurn = async () => {
      if (!turns) return whole()
      const onWait = (behind: string[]) =>
        context.onProgress({ phase: `waiting for other backups to the repository ${configured.repository}`, behind })
      return turns.run(whole, { ...turnOf(Context.current()), onWait })
    }
    // A stale attempt may get here long after its workflow has ended. It must then delete its own data.
    const { captured, digest } = await inTurn().catch(async (error: unknown) => {
      await catalog.settle(source, id).catch(() => {})
      await forsake(context, source, id).catch(() => {})
      throw error
    })
    await catalog.settle(source, id)
    await forsake(context, source, id)
    const storedBytes = captured.storedBytes ?? captured.artifacts.reduce((sum, artifact) => sum + artifact.storedBytes, 0)
    const { sizeBytes, fileCount, warnings, omissions = [] } = captured
    return { attempt, digest, sizeBytes, storedBytes, fileCount, warnings, omissions }
  }

  const capture = async ({ source, id, kind, versions, snapshot }: Capture & { snapshot?: Snapshot }) =>
    withProgress(async (context) => {
      const { store, catalog } = await open(source)
      const driver = await services.driver(source)
      const startedAt = new Date().toISOString()
      const { attempt } = context
      return stageWith(context, { source, id }, async (sink) => {
        const { sharesObjects, incremental } = driver.capabilities
        const backup = { source, kind, incremental, recipients: recipientsOf(config.encryption) }
        const { base, warning } = sharesObjects ? await chooseBase(catalog, store, backup) : {}
        const known = await labelsOf(source)
        const { identityFile } = config.encryption
        const baseSource = createSource({ store, identityFile, headersOf: catalog.headers(), signal: context.signal })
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
