/** The parts of a recovery point, by name and role, and what the manifest says of each bundle. Read back as they were written. */
import { HoldfastError } from '../../core/errors.ts'
import type { Inventory, Manifest } from '../../core/records.ts'
import { blake3Hex } from '../../catalog/canonical.ts'

export const SETTINGS_PARTS = {
  namespace: { part: 'namespace.json', role: 'namespace', required: true },
  attributes: { part: 'search-attributes.json', role: 'search-attributes', required: true },
  schedules: { part: 'schedules.ndjson', role: 'schedules', required: true },
} as const

/**
 * `recent` contains runs that closed shortly before the backup. The next incremental backup exports them again, because the list of runs
 * may have been incomplete.
 */
export const RUN_GROUPS = ['open', 'closed', 'recent'] as const
export type RunGroup = (typeof RUN_GROUPS)[number]

export interface BundleRecord {
  group: RunGroup
  histories: number
  events: number
  /** Number of runs by status. */
  statuses: Record<string, number>
  /** BLAKE3 digest of the bundle's index, which contains the digest of each history. */
  index: string
}

/** The driver-specific fields of the manifest's `consistency`. */
export interface HistoryCoverage {
  /** Runs that closed before this time are in the bundles of the `closed` group. */
  through?: string
  /** Bundles by part name. */
  bundles: Record<string, BundleRecord>
}

/** One line of a bundle's index. The lines have the same order as the histories in the bundle. */
export interface BundleIndexLine {
  workflowId: string
  runId: string
  type: string
  taskQueue: string
  /** Derived from the last event of the history. */
  status: string
  start?: string
  close?: string
  events: number
  bytes: number
  blake3: string
}

export const BUNDLE_ROLES = { bundle: 'histories', index: 'histories-index' } as const
export const bundlePart = (group: RunGroup, number: number): string => `${group}/${String(number).padStart(6, '0')}.histories`
export const indexPart = (bundle: string): string => bundle.replace(/\.histories$/, '.index.ndjson')

export function getHistoryCoverage(manifest: Manifest): HistoryCoverage {
  const { bundles, through } = manifest.consistency as Partial<HistoryCoverage>
  const object = `${manifest.source}/${manifest.id}`
  if (!bundles) throw new HoldfastError('INTEGRITY', `the manifest of ${object} lists no bundles`, { object })
  return { bundles, ...(through !== undefined && { through }) }
}

/** Returns the summed counts and a combined digest of all bundles in the given groups. */
export function sumBundles(bundles: HistoryCoverage['bundles'], groups: readonly RunGroup[]): Inventory[string] {
  const parts = Object.keys(bundles).sort()
  const records = parts.flatMap((part) => bundles[part] ?? []).filter(({ group }) => groups.includes(group))
  const total: Record<string, number> = { histories: 0, events: 0 }
  const add = (name: string, count: number) => {
    total[name] = (total[name] ?? 0) + count
  }
  for (const { histories, events, statuses } of records) {
    add('histories', histories)
    add('events', events)
    for (const [status, count] of Object.entries(statuses)) add(status, count)
  }
  return { ...total, digest: blake3Hex(Buffer.from(records.map(({ index }) => index).join('\n'))) }
}
