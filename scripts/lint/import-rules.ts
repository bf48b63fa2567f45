/** The rules from CONTRIBUTING.md on which folder may import which. */
import { builtinModules } from 'node:module'
import { posix } from 'node:path'
import type { SourceImport } from './imports.ts'

interface ImportRule {
  /**
   * The folder whose files this rule applies to. If several rules match a file, the rule with the longest folder wins.
   */
  from: string
  /** Folders that files in `from` may import. */
  allowed: readonly string[]
  /** Folders from which files in `from` may import only types. */
  types?: readonly string[]
  /** Matches the packages that files in `from` must not import. */
  forbidden?: RegExp
}

const NODE = `node:|(?:${builtinModules.join('|')})$`
const NO_TEMPORAL = /^@temporalio\//

/**
 * The folders of `src`, lowest first. Each may import only the folders before it. docs/architecture.md describes them.
 */
export const LAYERS = [
  ...['core', 'contract'],
  ...['logging', 'concurrency', 'filesystem', 'process', 'network', 'programs', 'settings'].map(
    (name) => `util/${name}`,
  ),
  ...['applications', 'repository', 'driver-kit', 'postgres', 'drivers'],
  ...['config', 'failover', 'temporal', 'results', 'history'],
  ...['status', 'notify', 'reports', 'doctor'].map((name) => `monitoring/${name}`),
  ...['restore', 'warm-standby', 'web', 'cli'],
].map((name) => `src/${name}`)

/** The folders that may use Temporal's SDK. All others can be used and tested without it. */
const TEMPORAL_FOLDERS = [
  'util/network',
  'temporal',
  'history',
  'monitoring/status',
  'monitoring/doctor',
  'web',
  'cli',
].map((name) => `src/${name}`)

/** Production code gets this driver only from the registry. Shared code for dumps is in `src/postgres`. */
const DUMP_DRIVER = 'src/drivers/postgres-logical'

/** These folders work on restored data whose result is trusted, so they get their sessions from restore-sessions.ts. */
const RESTORED_DATA_FOLDERS = ['changes', 'tables', 'undo', 'wal'].map((name) => `src/restore/${name}`)
/** This file probes only the live server. */
const LIVE_PROBE = 'src/restore/wal/plan-replay.ts'
const SESSION_OPENER = 'src/postgres/connection/client.ts'

const listLayersUpTo = (folder: string): string[] => LAYERS.slice(0, LAYERS.indexOf(folder) + 1)

export const RULES: readonly ImportRule[] = [
  { from: 'src/core', allowed: ['src/core'], forbidden: new RegExp(`^(?:${NODE}|@temporalio/(?!common$))`) },
  {
    from: 'src/contract',
    allowed: ['src/contract', 'src/core'],
    forbidden: new RegExp(`^(?:${NODE}|@temporalio/(?!common$|workflow$))`),
  },
  {
    from: 'workflows',
    allowed: ['workflows', 'src/contract', 'src/core'],
    types: ['activities'],
    forbidden: new RegExp(`^(?:${NODE}|@temporalio/(?!common$|workflow$))`),
  },
  ...LAYERS.slice(2).map((from) => ({
    from,
    allowed: listLayersUpTo(from),
    forbidden: TEMPORAL_FOLDERS.includes(from) ? undefined : NO_TEMPORAL,
  })),
  // This driver backs up a Temporal server.
  { from: 'src/drivers/temporal', allowed: listLayersUpTo('src/drivers') },
  // A new folder needs a place in LAYERS.
  { from: 'src', allowed: [] },
  { from: 'activities', allowed: ['activities', 'src'] },
  { from: 'workers', allowed: ['workers', 'activities', 'workflows', 'src'] },
  // Scripts are Temporal clients, so they need the result types of workflows and activities.
  { from: 'scripts', allowed: ['scripts', 'src', 'workers'], types: ['workflows', 'activities'] },
]

/** Returns a message if the import violates a rule, otherwise undefined. */
export function checkImport(file: string, { specifier, typeOnly }: SourceImport): string | undefined {
  const rule = RULES.filter(({ from }) => isWithin(file, from)).sort((a, b) => b.from.length - a.from.length)[0]
  if (!rule) return undefined
  const target = resolveImport(file, specifier)
  if (target === undefined)
    return rule.forbidden?.test(specifier) ? `${rule.from} must not import ${specifier}` : undefined
  if (isWithin(target, DUMP_DRIVER) && !['src/drivers', 'scripts'].some((folder) => isWithin(file, folder)))
    return `${file} may not import ${target}: load the driver from the registry, or move shared code to src/postgres`
  if (
    target === SESSION_OPENER &&
    file !== LIVE_PROBE &&
    RESTORED_DATA_FOLDERS.some((folder) => isWithin(file, folder))
  )
    return `${file} may not import ${target}: use withRestoredSession or withLiveSession, and session-queries.ts`
  if (rule.allowed.some((folder) => isWithin(target, folder))) return undefined
  if (!rule.types?.some((folder) => isWithin(target, folder)))
    return `${rule.from} may not import ${target}: only ${rule.allowed.join(', ')}`
  return typeOnly ? undefined : `${rule.from} may import only types of ${target}: write "import type"`
}

/** Returns the path of the imported file relative to the project root, or undefined for a package. */
export function resolveImport(file: string, specifier: string): string | undefined {
  return specifier.startsWith('.') ? posix.join(posix.dirname(file), specifier) : undefined
}

function isWithin(path: string, folder: string): boolean {
  return path.startsWith(`${folder}/`)
}
