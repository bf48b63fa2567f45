/** Derives the configuration for `--as-of`. */
import type { Config } from './schema.ts'

/**
 * Returns a configuration whose repositories, including pgBackRest's, are read-only and show their state at `asOf` (ISO
 * 8601). Caches belong to a configuration object, so the view shares none with the present. Returns `config` itself
 * without `asOf`.
 */
export function viewConfigAsOf(config: Config, asOf: string | undefined): Config {
  if (!asOf) return config
  const mark = <T>(entries: Record<string, T>) =>
    Object.fromEntries(Object.entries(entries).map(([name, entry]) => [name, { ...entry, asOf }]))
  return { ...config, asOf, present: config, repositories: mark(config.repositories), sources: mark(config.sources) }
}
