/** Selects object keys for a backup or restore by exact key, by prefix (ending in a slash) or by glob. */
import picomatch from 'picomatch'
import { excludedBy, type OmissionCollector } from '../../core/points/omissions.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import type { DriverRestoreOptions } from '../../driver-kit/job.ts'
import { createOwnKeyTest, NO_OWN_STORAGE, OWN_STORAGE } from '../../driver-kit/own-storage.ts'
import type { BucketJob, BucketLocation } from './client.ts'
import type { BucketSourceConfig } from './config.ts'
import type { BucketRestoreJob } from './object-index.ts'
import { type PathRequest, selectsParts, trackRequestedPaths } from '../../driver-kit/requested-paths.ts'

// Keys may contain newlines and leading dots.
const OPTIONS = { dot: true, flags: 's', nonegate: true } as const

type KeyFilter = (key: string) => boolean

function compilePattern(text: string): KeyFilter {
  if (text.endsWith('/')) return (key) => key.startsWith(text)
  const matches = picomatch(text, OPTIONS)
  return (key) => key === text || matches(key)
}

/** A source's settings, and the repositories that its bucket may contain. */
type SelectionJob = Pick<BucketJob, 'config' | 'ownStorage'>

/** Returns a filter for the keys that belong to a source. The keys of a repository never do. */
export function createKeyFilter(job: SelectionJob): KeyFilter {
  const isSelected = compileSettings(job.config)
  const isOwn = createOwnKeyTest(job.ownStorage ?? NO_OWN_STORAGE, job.config.bucket)
  return (key) => isSelected(key) && !isOwn(key)
}

function compileSettings({ include, exclude }: SelectionSettings): KeyFilter {
  const included = include.map(compilePattern)
  const excluded = exclude.map(compilePattern)
  return (key) =>
    (included.length === 0 || included.some((matches) => matches(key))) && !excluded.some((matches) => matches(key))
}

type SelectionSettings = Pick<BucketSourceConfig, 'prefix' | 'include' | 'exclude'>

/** Returns the settings that select keys. A manifest stores them as `consistency.selection`. */
export const selectionSettings = ({ prefix, include, exclude }: SelectionSettings): SelectionSettings => ({
  prefix,
  include,
  exclude,
})

/**
 * Returns a filter for the keys that the source selected when the backup was taken. A restore must not delete any other
 * key.
 */
export function recordedSelection({ consistency }: Manifest): KeyFilter {
  const settings = consistency['selection'] as SelectionSettings | undefined
  if (!settings) return () => true
  const isSelected = compileSettings(settings)
  return (key) => key.startsWith(settings.prefix) && isSelected(key)
}

/** Returns a filter for the keys to back up. The filter records each rejected key in `omissions`. */
export function recordingSelection(job: SelectionJob, omissions: OmissionCollector): KeyFilter {
  const { config } = job
  if (config.prefix !== '') omissions.add(excludedBy('prefix'), [`all keys outside ${config.prefix}`])
  const isSelected = createKeyFilter(job)
  const matchesSettings = compileSettings(config)
  let lastOwnFolder: string | undefined
  return (key) => {
    if (isSelected(key)) return true
    // A repository is named once, not by each of its keys.
    const ownFolder = matchesSettings(key) ? key.replace(/^(.*\bholdfast\/).*/s, '$1') : undefined
    if (ownFolder === undefined) omissions.add(excludedBy('include or exclude'), [key])
    else omissions.add(OWN_STORAGE, ownFolder === lastOwnFolder ? [] : [ownFolder], 1)
    lastOwnFolder = ownFolder
    return false
  }
}

/**
 * Returns a filter for keys that both the source configuration and the request select, except for a
 * repository in `destination`.
 */
export function createRestoreFilter(job: BucketRestoreJob, destination: Required<BucketLocation>): KeyFilter {
  const isSelected = compileSettings(job.config)
  const isOwn = createOwnKeyTest(job.ownStorage ?? NO_OWN_STORAGE, destination.config.bucket)
  const requested = createRequestedKeys(job.options)
  return (key) => isSelected(key) && requested.matches(key) && !isOwn(destination.keyPrefix + key)
}

/**
 * Creates a matcher for the keys that a restore asks for: whole keys and prefixes in `parts`, and globs in `patterns`.
 * Without both, every key matches.
 */
export function createRequestedKeys(options: DriverRestoreOptions) {
  const { parts = [], patterns = [] } = options
  const requests: PathRequest[] = [
    ...parts.map((text) => ({
      text,
      literal: text,
      matches: (key: string) => (text.endsWith('/') ? key.startsWith(text) : key === text),
    })),
    ...patterns.map((text) => ({ text, matches: compilePattern(text) })),
  ]
  const advice = 'give --part a whole key or a prefix that ends in "/", or use --pattern for a glob'
  const { add, requireAll } = trackRequestedPaths(requests, advice)
  return {
    matches(key: string): boolean {
      add(key)
      return !selectsParts(options) || requests.some(({ matches }) => matches(key))
    },
    /** Throws NOT_FOUND if a request matched none of the keys that were passed to `matches`. */
    requireAll,
  }
}
