/** The result of rebuilding a projection, and the sentence that describes it. */
import { plural } from '../core/format.ts'
import type { Warning } from '../core/warnings.ts'

/** The signs by which Holdfast saw that a rebuild was done. */
export interface RebuildEvidence {
  /** The watermarks that went back and caught up. `lastEvent` is the highest event number that one had to reach. */
  watermarks?: { projector: string; count: number; lastEvent: string }
  /** True if the status URL reported the end. */
  isReported?: boolean
  /** True if the check command passed. */
  isChecked?: boolean
}

/** The result of the workflow `rebuildProjection`. */
export interface ProjectionResult {
  projection: string
  /** The last response body of the application's API. */
  response: Record<string, unknown>
  evidence?: RebuildEvidence
  /** Set if Holdfast did not observe the rebuild. */
  warnings?: Warning[]
}

/** Describes a rebuild, like `rebuilt sem: projector_sem has caught up to event 4600 with 2 watermarks`. */
export function describeRebuild({ projection, evidence = {}, warnings }: ProjectionResult): string {
  if (warnings) return `the rebuild of ${projection} is not confirmed`
  const { watermarks, isReported, isChecked } = evidence
  const signs = [
    watermarks &&
      `${watermarks.projector} has caught up to event ${watermarks.lastEvent} with ${plural(watermarks.count, 'watermark')}`,
    isReported && 'the application reports that it is done',
    isChecked && 'the check has passed',
  ].filter(Boolean)
  return [`rebuilt ${projection}`, signs.join(', and ')].filter(Boolean).join(': ')
}
