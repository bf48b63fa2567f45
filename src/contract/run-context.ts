/** The circumstances that apply to all activities of a run. */
import type { SiteOutage } from './drills.ts'

/**
 * A run keeps these fields in its memo. If any is set, each activity gets them in the field `runContext` of its input.
 */
export interface RunContext {
  /** Activities work with a configuration that lacks this site. Child runs inherit it. */
  outage?: SiteOutage
  /**
   * Activities read the repositories as they were at this time (ISO 8601). Child runs, such as a safety backup, use the
   * present.
   */
  asOf?: string
}

/** Separates the context from the input of an activity. */
export function splitRunContext<Input>(argument: Input): RunContext & { input: Input } {
  const { runContext, ...input } = (argument ?? {}) as { runContext?: RunContext }
  return runContext ? { ...runContext, input: input as Input } : { input: argument }
}
