/** Temporal search attributes for filtering runs, in Holdfast and in the Temporal UI. */
import { defineSearchAttributeKey } from '@temporalio/common'

/** Search attribute keys. Temporal stores the values unencrypted, so they must not contain secrets. */
export const SEARCH_ATTRIBUTES = {
  source: defineSearchAttributeKey('HoldfastSource', 'KEYWORD'),
  group: defineSearchAttributeKey('HoldfastGroup', 'KEYWORD'),
  kind: defineSearchAttributeKey('HoldfastKind', 'KEYWORD'),
  phase: defineSearchAttributeKey('HoldfastPhase', 'KEYWORD'),
  outcome: defineSearchAttributeKey('HoldfastOutcome', 'KEYWORD'),
  point: defineSearchAttributeKey('HoldfastPoint', 'KEYWORD'),
} as const

/**
 * The outcome of a run, as stored in its Temporal search attribute. A run in which an optional part failed is
 * `degraded`, never `success`.
 */
export type RunOutcome = 'success' | 'degraded' | 'failed' | 'aborted' | 'skipped' | 'awaiting-operator' | 'running'

/**
 * The phase of a run, as stored in its Temporal search attribute. Status and notifications derive the state of a
 * failover from it.
 */
export type RunPhase =
  | ('starting' | 'window' | 'waiting for the archive' | 'waiting for the next attempt' | 'confirmation' | 'ended')
  | ('barrier' | 'backup' | 'record' | 'verification' | 'replicas' | 'retention' | 'scan' | 'import' | 'migration')
  | ('check' | 'verify' | 'safety backup' | 'restore' | 'commit' | 'applications' | 'standby' | 'recover' | 'copy back')
  | ('notice' | 'failover' | 'stay' | 'failback' | 'questions')
  | (
      | 'readiness'
      | 'approval'
      | 'fence'
      | 'drain'
      | 'promote'
      | 'traffic'
      | 'first successful write'
      | 'rejoin'
      | 'export'
      | 'rebuild'
    )
