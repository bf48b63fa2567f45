/**
 * The features that a record can require of its reader. docs/format.md lists them.
 *
 * Add a feature whenever an earlier version would misunderstand a record, or could not restore its data. A field that
 * earlier versions can ignore needs none.
 */
import type { Hold, Manifest } from './schemas.ts'
import type { VerificationRecord } from './verification-record.ts'

type Tests<T> = Record<string, (record: T) => unknown>

/**
 * For each type of record, the features and the test of whether a record needs them. Never remove or rename a feature.
 */
const FEATURE_TESTS: Record<string, Tests<never>> = {
  manifest: {
    deltas: ({ artifacts }) => artifacts.some(({ bases }) => bases),
    'dump-blocks': ({ artifacts }) => artifacts.some(({ blocks }) => blocks),
    gpg: ({ artifacts }) => artifacts.some(({ inner }) => inner === 'gpg'),
    pgbackrest: ({ reference }) => reference,
    'skipped-pages': ({ consistency }) => consistency.pages?.skippedPages,
    'unapplied-config': ({ unappliedConfig }) => unappliedConfig,
  } satisfies Tests<Manifest>,
  verification: { 'warm-standby': ({ method }) => method } satisfies Tests<VerificationRecord>,
  hold: { 'hold-notes': (hold) => !isHoldOrRelease(hold) } satisfies Tests<Hold>,
}

/** The features that this version can read. */
export const KNOWN_FEATURES: readonly string[] = Object.values(FEATURE_TESTS).flatMap(Object.keys)

/** The drivers whose recovery points this version can restore. */
export const KNOWN_DRIVERS = [
  'bucket',
  'command',
  'files',
  'nats',
  'postgres-logical',
  'postgres-physical',
  'qdrant',
  'raft-cluster',
  'redis',
  'rocksdb',
  'sqlite',
  'temporal',
  'vault',
] as const

/** Returns false for a hold record that only notes an event, and whose field `held` has no meaning. */
export const isHoldOrRelease = ({ acceptsShrink, acceptsGap, sighting, repair, promotion }: Hold): boolean =>
  !acceptsShrink && !acceptsGap && !sighting && !repair && !promotion

/** Returns the features that a reader of a valid record needs, or undefined if the basic format is enough. */
export function listRequiredFeatures(record: { type?: string }): string[] | undefined {
  const features = Object.entries(FEATURE_TESTS[record.type ?? ''] ?? {}).flatMap(([name, isUsed]) =>
    isUsed(record as never) ? name : [],
  )
  return features.length > 0 ? features : undefined
}
