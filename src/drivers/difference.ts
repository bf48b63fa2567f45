/** A difference in words, as a refusal and the command line show it. */
import type { RestoreDiff } from './driver.ts'

const SIGNS = { added: '+', changed: '~', removed: '-' } as const

/** Formats the changes that a restore in place would make, one line each, prefixed with `+`, `~` or `-`. */
export const formatChangeLines = ({ changes }: RestoreDiff): string[] =>
  changes.map(({ change, name, why }) => `${SIGNS[change]} ${name}${why === undefined ? '' : `  (${why})`}`)
