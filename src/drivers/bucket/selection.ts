/** Selects object keys for a backup or restore by exact key, by prefix (ending in a slash) or by glob. */
import picomatch from 'picomatch'
import { excludedBy, type OmissionCollector } from '../../core/omissions.ts'
import type { Manifest } from '../../core/records.ts'
import { errors } from '../../core/errors.ts'
import type { BucketSourceConfig } from './config.ts'

// Keys may contain newlines and leading dots.
const OPTIONS = { dot: true, flags: 's', nonegate: true } as const

export type KeyFilter = (key: string) => boolean

function compilePattern(text: string): KeyFilter {
  if (text.endsWith('/')) return (key) => key.startsWith(text)
  const fits = picomatch(text, OPTIONS)
  return (key) => key === text || fits(key)
}

export function createKeyFilter({ include, exclude }: Pick<BucketSourceConfig, 'include' | 'exclude'>): KeyFilter {
  const [included, excluded] = [include.map(compilePattern), exclude.map(compilePattern)]
  return (key) => (included.length === 0 || included.some((fits) => fits(key))) && !excluded.some((fits) => fits(key))
}

type Settings = Pick<BucketSourceConfig, 'prefix' | 'include' | 'exclude'>

/** Returns the settings that select keys. A manifest stores them as `consistency.selection`. */
export const selectionSettings = ({ prefix, include, exclude }: Settings): Settings => ({ prefix, include, exclude })

/** Returns the selection as it was at the time of the backup. A restore must not delete keys outside it. */
export function recordedSelection({ consistency }: Manifest): KeyFilter {
  const settings = consistency['selection'] as Settings | undefined
  if (!settings) return () => true
  const takes = createKeyFilter(settings)
  return (key) => key.startsWith(settings.prefix) && takes(key)
}

/** Returns the selection for a backup, which records each key that it rejects. */
export function recordingSelection(config: Settings, omissions: OmissionCollector): KeyFilter {
  if (config.prefix !== '') omissions.add(excludedBy('prefix'), [`all keys outside ${config.prefix}`])
  const takes = createKeyFilter(config)
  return (key) => {
    if (takes(key)) return true
    omissions.add(excludedBy('include or exclude'), [key])
    return false
  }
}

/** Returns a filter for keys that both the source configuration and the requested `parts` select. */
export function createRestoreFilter(config: BucketSourceConfig, parts: readonly string[] | undefined): KeyFilter {
  const [selected, picks] = [createKeyFilter(config), createRequestedKeys(parts)]
  return (key) => selected(key) && picks.takes(key)
}

export interface RequestedKeys {
  takes: KeyFilter
  whole: boolean
  /** Throws NOT_FOUND if a requested pattern matched none of the keys passed to `takes`. */
  requireAll(): void
}

export function createRequestedKeys(parts: readonly string[] | undefined): RequestedKeys {
  if (parts === undefined) return { takes: () => true, whole: true, requireAll: () => {} }
  const patterns = parts.map((text) => ({ text, fits: compilePattern(text), met: false }))
  return {
    whole: false,
    takes(key) {
      const fitting = patterns.filter(({ fits }) => fits(key))
      for (const one of fitting) one.met = true
      return fitting.length > 0
    },
    requireAll() {
      const missing = patterns.filter(({ met }) => !met).map(({ text }) => text)
      if (missing.length === 0) return
      throw errors.notFound(`no key in the recovery point matches ${missing.join(', ')}`, {
        object: missing[0],
        next: 'use whole keys, prefixes that end in "/", or globs like photos/**/*.jpg',
      })
    },
  }
}
