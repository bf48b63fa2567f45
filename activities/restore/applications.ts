/** Activities that stop and start the dependent applications of a source and rebuild its projections. */
import { getConfigEntry } from '../../src/config/lookup.ts'
import type { Config } from '../../src/config/schema.ts'
import { type Application, type ApplicationState, openApplication, rebuildProjection } from '../../src/applications/application.ts'
import { resolveSecret } from '../../src/config/secrets.ts'
import { withProgress } from '../runtime/context.ts'
import { type Services, getSourceConfig } from '../runtime/services.ts'

/** An application or projection, with the host that runs its commands. Without `host`, any data worker runs them. */
export interface DependentLocation {
  name: string
  host?: string
}

/** The applications to stop during a restore in place, and the projections to rebuild afterwards. */
export interface SourceDependents {
  applications: DependentLocation[]
  /** Rebuilt after the applications have restarted, because the applications serve the rebuild API. */
  projections: DependentLocation[]
}

/** Creates the activities that control dependent applications and projections. */
export function createApplicationActivities(services: Services) {
  const { config } = services
  return {
    /**
     * Returns the state to restore later. This is a separate activity, because a retried stop would see the application as already stopped.
     */
    async inspectApplication({ application }: { application: string }): Promise<ApplicationState> {
      return withProgress(({ signal }) => openNamedApplication(config, application).inspect(signal))
    },

    async stopApplication({ application }: { application: string }): Promise<void> {
      await withProgress(({ signal }) => openNamedApplication(config, application).stop(signal))
    },

    async startApplication({ application, state }: { application: string; state: ApplicationState }): Promise<void> {
      await withProgress(({ signal }) => openNamedApplication(config, application).start(state, signal))
    },

    async locateProjection({ projection }: { projection: string }): Promise<DependentLocation> {
      return locateDependent(projection, getProjectionConfig(config, projection))
    },

    async rebuildProjection({
      projection,
      parameters = {},
    }: {
      projection: string
      parameters?: Record<string, unknown>
    }): Promise<{ projection: string; response: Record<string, unknown> }> {
      return withProgress(async ({ signal, onProgress, attempt }) => {
        const projectionConfig = getProjectionConfig(config, projection)
        const token = projectionConfig.token === undefined ? {} : { token: await resolveSecret(projectionConfig.token) }
        const again = attempt > 1
        const response = await rebuildProjection({
          name: projection,
          config: projectionConfig,
          parameters,
          again,
          ...token,
          signal,
          onProgress,
        })
        return { projection, response }
      })
    },
  }
}
/** The activities that control dependent applications and projections. */
export type ApplicationActivities = ReturnType<typeof createApplicationActivities>

/** Returns the dependent applications and projections of a source, or undefined if it has none. */
export function listSourceDependents(config: Config, source: string): SourceDependents | undefined {
  const { applications, projections } = getSourceConfig(config, source)
  if (applications.length === 0 && projections.length === 0) return undefined
  return {
    applications: applications.map((name) => locateDependent(name, getApplicationConfig(config, name))),
    projections: projections.map((name) => locateDependent(name, getProjectionConfig(config, name))),
  }
}

const locateDependent = (name: string, { host }: { host?: string | undefined }): DependentLocation => ({
  name,
  ...(host !== undefined && { host }),
})

const openNamedApplication = (config: Config, name: string): Application => openApplication(getApplicationConfig(config, name))
const getApplicationConfig = (config: Config, name: string) => getConfigEntry('application', config.applications, name)
const getProjectionConfig = (config: Config, name: string) => getConfigEntry('projection', config.projections, name)
