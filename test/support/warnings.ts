/** Reads the warnings of a result as a person sees them. */
import { formatWarning, type Warning } from '../../src/core/warnings.ts'

/** Returns the text of each warning of a result. */
export const warningsOf = ({ warnings = [] }: { warnings?: readonly Warning[] }): string[] =>
  warnings.map(formatWarning)
