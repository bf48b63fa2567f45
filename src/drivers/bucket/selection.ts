/** Selects object keys for a backup or restore by exact key, by prefix (ending in a slash) or by glob. */
import picomatch from 'picomatch'
import { excludedBy, type OmissionCollector } from '../../core/omissions.ts'
import type { Manifest } from '../../core/records.ts'
import { errors } from '../../core/errors.ts'
import type { BucketSourceConfig } from './config.ts'

// Keys may contain newlines and leading dots.
const OPTIONS = { dot: true, flags: 's', nonegate: true } as const

type KeyFilter = (key: string) => boolean

function compilePattern(text: string): KeyFilter {
  if (text.endsWith('/')) return (key) => key.startsWith(text)
  const matches = picomatch(text, OPTIONS)
  return (key) => key === text || matches(key)
}

export function createKeyFilter({ include, exclude }: Pick<BucketSourceConfig, 'include' | 'exclude'>): KeyFilter {
  const [included, excluded] = [include.map(compilePattern), exclude.map(compilePattern)]
  return (key) => (included.length === 0 || included.some((matches) => matches(key))) && !excluded.some((matches) => matches(key))
}

type SelectionSettings = Pick<BucketSourceConfig, 'prefix' | 'include' | 'exclude'>

/** Returns the settings that select keys. A manifest stores them as `consistency.selection`. */
export const selectionSettings = ({ prefix, include, exclude }: SelectionSettings): SelectionSettings => ({ prefix, include, exclude })

/** Returns a filter for the keys that the source selected when the backup was taken. A restore must not delete any other key. */
export function recordedSelection({ consistency }: Manifest): KeyFilter {
  const settings = consistency['selection'] as SelectionSettings | undefined
  if (!settings) return () => true
  const isSelected = createKeyFilter(settings)
  return (key) => key.startsWith(settings.prefix) && isSelected(key)
}

/** Returns a filter for the keys to back up. The filter records each rejected key in `omissions`. */
export function recordingSelection(config: SelectionSettings, omissions: OmissionCollector): KeyFilter {
  if (config.prefix !== '') omissions.add(excludedBy('prefix'), [`all keys outside ${config.prefix}`])
  const isSelected = createKeyFilter(config)
  return (key) => {
    if (isSelected(key)) return true
    omissions.add(excludedBy('include or exclude'), [key])
    return false
  }
}

/** Returns a filter for keys that both the source configuration and the requested `parts` select. */
export function createRestoreFilter(config: BucketSourceConfig, parts: readonly string[] | undefined): KeyFilter {
  const isSelected = createKeyFilter(config)
  const requested = createRequestedKeys(parts)
  return (key) => isSelected(key) && requested.matches(key)
}

/** Creates a matcher for the key patterns that a restore requests in `parts`. If `parts` is undefined, every key matches. */
export function createRequestedKeys(parts: readonly string[] | undefined) {
  const patterns = (parts ?? []).map((text) => ({ text, matches: compilePattern(text), hasMatched: false }))
  return {
    matches(key: string): boolean {
      const matching = patterns.filter(({ matches }) => matches(key))
      for (const pattern of matching) pattern.hasMatched = true
      return parts === undefined || matching.length > 0
    },
    /** Throws NOT_FOUND if a requested pattern matched none of the keys that were passed to `matches`. */
    requireAll() {
      const missing = patterns.filter(({ hasMatched }) => !hasMatched).map(({ text }) => text)
      if (missing.length === 0) return
      throw errors.notFound(`no key in the recovery point matches ${missing.join(', ')}`, {
        object: missing[0],
        next: 'use whole keys, prefixes that end in "/", or globs like photos/**/*.jpg',
      })
    },
  }
}
