/**
 * Defines the default port and URL paths of the web UI and the API. The CLI loads this module at start-up, so keep it
 * free of dependencies.
 */

/** Converts camel case to kebab case, such as `verifyRestore` to `verify-restore`. */
export const toKebabCase = (name: string): string => name.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`)

/** Returns the path of a run's page in the web UI. */
export const runPagePath = (run: string): string => `/runs/${encodeURIComponent(run)}`

/**
 * Returns the path of a run's report in the web UI. `run` is Temporal's run ID, or a workflow ID for its newest run.
 */
export const reportPagePath = (run: string): string => `/reports/${encodeURIComponent(run)}`

/** Returns the path of a source's page in the web UI. */
export const sourcePagePath = (source: string): string => `/sources/${encodeURIComponent(source)}`

/** Returns the path of a run in the API. */
export const runApiPath = (run: string): string => `/api/v1${runPagePath(run)}`

/** The default port of the web server. */
export const DEFAULT_WEB_PORT = 8600

/**
 * The list filter that hides Holdfast's internal runs. It names the types to hide, so that a run with a mistyped type
 * stays visible.
 */
export const OPERATOR_RUNS_FILTER = [
  'resourceLock',
  'notify',
  'watchGroups',
  'expectedRecords',
  'livenessProbe',
  'storedValue',
  'streamWal',
  'readWindows',
  'listInstances',
  'recordFence',
  'writeDeferredRecord',
  'rehearseSwitch',
]
  .map((type) => `\`WorkflowType\`!="${type}"`)
  .join(' AND ')

/**
 * Returns the URL of a run in the Temporal UI at `ui`. Without `run`, returns the URL of the list of runs, without
 * internal runs.
 */
export function temporalUiUrl(ui: string, namespace: string, run?: string): string {
  const suffix =
    run === undefined ? `?query=${encodeURIComponent(OPERATOR_RUNS_FILTER)}` : `/${encodeURIComponent(run)}`
  return `${ui.replace(/\/$/, '')}/namespaces/${namespace}/workflows${suffix}`
}
