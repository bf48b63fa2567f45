import type { Manifest } from '../../core/records.ts'
import type { InPlaceCommitContext, DriverRestoreOptions, InPlaceCommitResult } from '../driver.ts'
import { withClient } from '../postgres-common/connect.ts'
import { requireConfirmedDatabase } from '../postgres-logical/live.ts'
import type { EventsSourceConfig, ResolvedEventsConfig } from './config.ts'
import { type SelectedLens, selectLenses, type LensRestoreMode, requireLoadable } from './lens-choice.ts'
import { type LensLoadOptions, loadLenses, requireWatermarksArtifact } from './lens-load.ts'
import { digestLiveTables, EMPTY_TABLE_DIGEST } from './live-rows.ts'
import { readRecordedLog } from './log.ts'
import { readRecordedWatermark } from './watermarks.ts'

export async function checkLensRestore(
  config: EventsSourceConfig,
  connection: string,
  manifest: Manifest,
  confirm: string,
  { parts = [], mode = 'empty' }: DriverRestoreOptions,
): Promise<void> {
  await requireConfirmedDatabase(connection, manifest, confirm, { isWhole: false })
  requireWatermarksArtifact(manifest)
  await withClient(connection, {}, async (client) =>
    requireLoadable(client, config, manifest, await selectLenses(client, config, manifest, parts), mode),
  )
}

/** The stage step for lenses. It only reports their size: the load is a single transaction, so no staging database is needed. */
export function stageLenses(manifest: Manifest, parts: readonly string[]): { database: string; bytes: number } {
  const chosen = manifest.artifacts.filter(({ part }) => parts.includes(part))
  return { database: parts.join(', '), bytes: chosen.reduce((sum, { storedBytes }) => sum + storedBytes, 0) }
}

export async function commitLenses(
  config: ResolvedEventsConfig,
  connection: string,
  manifest: Manifest,
  confirm: string,
  { context, source, choice: { parts = [], mode = 'empty' } }: InPlaceCommitContext,
): Promise<InPlaceCommitResult> {
  await requireConfirmedDatabase(connection, manifest, confirm, { isWhole: false })
  const { lenses, loaded } = await withClient(connection, {}, async (client) => {
    const chosen = await selectLenses(client, config, manifest, parts)
    const done = mode === 'empty' && (await isAlreadyLoaded({ config, connection, manifest, signal: context.signal }, chosen))
    if (!done) await requireLoadable(client, config, manifest, chosen, mode)
    return { lenses: chosen, loaded: done }
  })
  context.onProgress({ phase: 'load' })
  if (!loaded) await loadLenses({ config, connection, manifest, source, lenses, mode, signal: context.signal })
  return { database: parts.join(', '), notes: lenses.map((lens) => describeLensRestore(lens, manifest, mode)) }
}

/**
 * Detects that an earlier attempt committed the load but its result was lost: the tables have rows, and their digests match the recovery
 * point.
 */
async function isAlreadyLoaded(
  { config, connection, manifest, signal }: Pick<LensLoadOptions, 'config' | 'connection' | 'manifest' | 'signal'>,
  lenses: readonly SelectedLens[],
): Promise<boolean> {
  const names = lenses.flatMap(({ tables }) => tables.map(({ name }) => name))
  const tables = await digestLiveTables(config, connection, names, signal)
  const equal = names.every((name) => tables[name]?.digest === (manifest.content?.tables[name] ?? EMPTY_TABLE_DIGEST).digest)
  return equal && names.some((name) => (tables[name]?.rows ?? 0) > 0)
}

function describeLensRestore({ lens, projector }: SelectedLens, manifest: Manifest, mode: LensRestoreMode): string {
  const seen = readRecordedWatermark(manifest, projector)
  const { settled } = readRecordedLog(manifest)
  const held = seen !== undefined && seen > settled
  const from = held ? `${settled}, before the events that were not committed yet` : (seen ?? 'the beginning')
  return mode === 'upsert'
    ? `the rows of the backup were added to ${lens}; ${projector} continues from ${from}, or from where it was before that`
    : `${lens} is as it was in the backup; ${projector} continues from ${from}`
}
