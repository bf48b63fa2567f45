/**
 * Resolves and validates the destination of a restore into a bucket: the source bucket or another one in the same store, with an optional
 * prefix.
 */
import { HoldfastError } from '../../core/errors.ts'
import type { RestoreChoice } from '../driver.ts'
import type { Origin } from './client.ts'
import type { Entry } from './entries.ts'

export interface Destination {
  origin: Origin
  /** Prefix that is added to every key. */
  below: string
  mode: NonNullable<RestoreChoice['mode']>
}

/** The S3 limit. */
const LONGEST_KEY = 1024

/** Parses `into` as `bucket` or `bucket/prefix/`, and applies the default mode. Bucket names cannot contain a slash. */
export function destinationOf(origin: Origin, { into, mode, parts }: RestoreChoice): Destination {
  // A partial restore keeps the other objects, and a full restore deletes them. Another destination must be empty by default, because the
  // safety backup does not cover it.
  const usual = into !== undefined ? 'empty' : parts ? 'upsert' : 'replace'
  const [name = '', ...rest] = (into ?? origin.config.bucket).split('/')
  if (name.length < 3)
    throw new HoldfastError('INPUT_INVALID', `Cannot restore into ${JSON.stringify(into)}: it is not the name of a bucket`, {
      object: 'into',
      next: `give a bucket, or a bucket and a prefix: ${origin.config.bucket}/restored/`,
    })
  return {
    origin: { ...origin, config: { ...origin.config, bucket: name } },
    below: rest.join('/'),
    mode: mode ?? usual,
  }
}

/**
 * Returns the location whose fingerprint the operator must confirm. This is the destination, except in mode `empty`, which replaces nothing
 * and uses the source bucket.
 */
export function targetOf(origin: Origin, choice: RestoreChoice): Pick<Destination, 'origin' | 'below'> {
  const { origin: there, below, mode } = destinationOf(origin, choice)
  return choice.into === undefined || mode === 'empty' ? { origin, below: '' } : { origin: there, below }
}

export function requireShort({ below }: Destination, { key }: Pick<Entry, 'key'>): void {
  if (Buffer.byteLength(below) + Buffer.byteLength(key) <= LONGEST_KEY) return
  throw new HoldfastError(
    'INPUT_INVALID',
    `Cannot restore ${JSON.stringify(key)} below ${JSON.stringify(below)}: its key would be longer than ${LONGEST_KEY} bytes`,
    {
      object: key,
      next: 'choose a shorter prefix with --into, or another bucket',
    },
  )
}
