/** Activities that stop and start the dependent applications of a source and rebuild its projections. */
import { findEventsConfig, getConfigEntry } from '../../src/config/lookup.ts'
import type { Config } from '../../src/config/schema.ts'
import type { ApplicationState } from '../../src/contract/application-holds.ts'
import { openApplication } from '../../src/applications/application.ts'
import { rebuildProjection } from '../../src/applications/rebuild-projection.ts'
import { resolveSecret } from '../../src/util/settings/secrets.ts'
import type { ProjectionResult } from '../../src/contract/projection.ts'
import { errors } from '../../src/core/errors.ts'
import { openProjectorWatermarks } from '../../src/postgres/event-store/projector-progress.ts'
import { requireCompleteRebuild } from '../../src/postgres/event-store/shared-projectors.ts'
import { withClient } from '../../src/postgres/connection/client.ts'
import { withContext } from '../runtime/heartbeat-context.ts'
import { type Services, getSourceConfig } from '../runtime/services.ts'

/** An application or projection, with the host that runs its commands. Without `host`, any data worker runs them. */
interface DependentLocation {
  name: string
  host?: string
}

/**
 * The consumers of a source's data: applications, which are stopped while a restore overwrites the data, and
 * projections (data derived from the source), which are rebuilt afterwards.
 */
export interface SourceDependents {
  applications: DependentLocation[]
  /**
   * The projections (data derived from the source) to rebuild. The applications perform the rebuild, so they must be
   * running.
   */
  projections: DependentLocation[]
}

/** Creates the activities that control dependent applications and projections. */
export function createApplicationActivities(services: Services) {
  const { config } = services
  const open = (name: string) => openApplication(getApplicationConfig(config, name))
  return {
    /**
     * Reads an application's state before it is stopped, so that the state can be restored later. This is a separate
     * activity, because a retried stop would find the application already stopped.
     */
    inspectApplication: withContext(({ application }: { application: string }, { signal }) =>
      open(application).inspect(signal),
    ),

    stopApplication: withContext(({ application }: { application: string }, { signal }) =>
      open(application).stop(signal),
    ),

    startApplication: withContext(
      ({ application, state }: { application: string; state: ApplicationState }, { signal }) =>
        open(application).start(state, signal),
    ),

    async locateProjection({ projection }: { projection: string }): Promise<DependentLocation> {
      return { name: projection, host: getProjectionConfig(config, projection).host }
    },

    rebuildProjection: withContext(
      async (
        input: { projection: string; parameters?: Record<string, unknown> },
        context,
      ): Promise<ProjectionResult> => {
        const { projection, parameters = {} } = input
        const { signal, onProgress, attempt } = context
        const configured = getProjectionConfig(config, projection)
        const token = configured.token && (await resolveSecret(configured.token))
        const request = {
          name: projection,
          config: configured,
          parameters,
          isRetry: attempt > 1,
          token,
          signal,
          onProgress,
        }
        const { watermark } = configured
        for (const source of Object.keys(config.sources)) {
          const events = findEventsConfig(config, source)
          const projector = watermark?.source === source ? watermark.projector : undefined
          if (events) requireCompleteRebuild({ source, events }, projection, projector)
        }
        if (!watermark) return { projection, ...(await rebuildProjection(request)) }
        const events = findEventsConfig(config, watermark.source)
        if (!events)
          throw errors.configInvalid(`Cannot rebuild ${projection}: ${watermark.source} has no events section`, {
            object: projection,
          })
        return withClient(await services.liveConnection(watermark.source), { signal }, async (client) => {
          const watermarks = await openProjectorWatermarks(client, events, watermark)
          return { projection, ...(await rebuildProjection({ ...request, watermarks })) }
        })
      },
    ),
  }
}

/** The activities that control dependent applications and projections. */
export type ApplicationActivities = ReturnType<typeof createApplicationActivities>

/** Returns the dependent applications and projections of a source, or undefined if it has none. */
export function listSourceDependents(config: Config, source: string): SourceDependents | undefined {
  const { applications, projections } = getSourceConfig(config, source)
  if (applications.length === 0 && projections.length === 0) return undefined
  return {
    applications: applications.map((name) => ({ name, host: getApplicationConfig(config, name).host })),
    projections: projections.map((name) => ({ name, host: getProjectionConfig(config, name).host })),
  }
}

const getApplicationConfig = (config: Config, name: string) => getConfigEntry('application', config.applications, name)
const getProjectionConfig = (config: Config, name: string) => getConfigEntry('projection', config.projections, name)
