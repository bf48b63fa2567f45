/** The circumstances that apply to all activities of a run. */
import type { SiteOutage } from './drills.ts'
import type { RunTargets } from './run-targets.ts'

/**
 * A run keeps `outage` and `asOf` in its memo. If any field is set, each activity gets them in the field `runContext` of its input.
 */
export interface RunContext {
  /** Activities work with a configuration that lacks this site. Child runs inherit it. */
  outage?: SiteOutage
  /**
   * Activities read the repositories as they were at this time (ISO 8601). Child runs, such as a safety backup, use the
   * present.
   */
  asOf?: string
  /**
   * The live systems that the run has inspected. A worker whose configuration names other systems refuses to change
   * them. Child runs inherit them.
   */
  targets?: RunTargets
  /** If true, a worker whose configuration is not the applied one takes a marked backup, instead of refusing it. */
  acceptsUnappliedConfig?: boolean
}

/** Separates the context from the input of an activity, or from the result of a preview. */
export function splitRunContext<Input>(argument: Input): RunContext & { input: Input } {
  const { runContext, ...input } = (argument ?? {}) as { runContext?: RunContext }
  return runContext ? { ...runContext, input: input as Input } : { input: argument }
}
