import type { Manifest } from '../../core/records.ts'
import type { Filling, RestoreChoice, Swapped } from '../driver.ts'
import { withClient } from '../postgres-common/connect.ts'
import { requireDatabase } from '../postgres-logical/live.ts'
import type { EventsSourceConfig, ReadyEvents } from './config.ts'
import { type ChosenLens, chooseLenses, type Mode, requireLoadable } from './lens-choice.ts'
import { type LensLoad, loadLenses, watermarksPart } from './lens-load.ts'
import { liveRows, NO_ROWS } from './live-rows.ts'
import { recordedLog } from './log.ts'
import { recordedWatermark } from './watermarks.ts'

export async function checkLenses(
  config: EventsSourceConfig,
  connection: string,
  manifest: Manifest,
  confirm: string,
  { parts = [], mode = 'empty' }: RestoreChoice,
): Promise<void> {
  await requireDatabase(connection, manifest, confirm, { isWhole: false })
  watermarksPart(manifest)
  await withClient(connection, {}, async (client) =>
    requireLoadable(client, config, manifest, await chooseLenses(client, config, manifest, parts), mode),
  )
}

/** The stage step for lenses. It only reports their size: the load is a single transaction, so no staging database is needed. */
export function lensesAside(manifest: Manifest, parts: readonly string[]): { database: string; bytes: number } {
  const chosen = manifest.artifacts.filter(({ part }) => parts.includes(part))
  return { database: parts.join(', '), bytes: chosen.reduce((sum, { storedBytes }) => sum + storedBytes, 0) }
}

export async function swapLenses(
  config: ReadyEvents,
  connection: string,
  manifest: Manifest,
  confirm: string,
  { context, source, choice: { parts = [], mode = 'empty' } }: Filling,
): Promise<Swapped> {
  await requireDatabase(connection, manifest, confirm, { isWhole: false })
  const { lenses, loaded } = await withClient(connection, {}, async (client) => {
    const chosen = await chooseLenses(client, config, manifest, parts)
    const done = mode === 'empty' && (await isLoaded({ config, connection, manifest, signal: context.signal }, chosen))
    if (!done) await requireLoadable(client, config, manifest, chosen, mode)
    return { lenses: chosen, loaded: done }
  })
  context.onProgress({ phase: 'load' })
  if (!loaded) await loadLenses({ config, connection, manifest, source, lenses, mode, signal: context.signal })
  return { database: parts.join(', '), notes: lenses.map((lens) => noteOf(lens, manifest, mode)) }
}

/**
 * Detects that an earlier attempt committed the load but its result was lost: the tables have rows, and their digests match the recovery
 * point.
 */
async function isLoaded(
  { config, connection, manifest, signal }: Pick<LensLoad, 'config' | 'connection' | 'manifest' | 'signal'>,
  lenses: readonly ChosenLens[],
): Promise<boolean> {
  const names = lenses.flatMap(({ tables }) => tables.map(({ name }) => name))
  const tables = await liveRows(config, connection, names, signal)
  const equal = names.every((name) => tables[name]?.digest === (manifest.content?.tables[name] ?? NO_ROWS).digest)
  return equal && names.some((name) => (tables[name]?.rows ?? 0) > 0)
}

function noteOf({ lens, projector }: ChosenLens, manifest: Manifest, mode: Mode): string {
  const seen = recordedWatermark(manifest, projector)
  const { settled } = recordedLog(manifest)
  const held = seen !== undefined && seen > settled
  const from = held ? `${settled}, before the events that were not committed yet` : (seen ?? 'the beginning')
  return mode === 'upsert'
    ? `the rows of the backup were added to ${lens}; ${projector} continues from ${from}, or from where it was before that`
    : `${lens} is as it was in the backup; ${projector} continues from ${from}`
}
