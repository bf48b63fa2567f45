/** Restores an event store in place: the whole database through a staging database, optionally up to an event, or individual lenses. */
import { errors } from '../../../core/errors.ts'
import type { Manifest } from '../../../core/records.ts'
import type { InPlaceCommitResult } from '../../driver.ts'
import type { InPlaceCommitContext, InPlaceRestore } from '../../legacy.ts'
import type { DriverRestoreOptions } from '../../job.ts'
import { withClient } from '../../../postgres/client.ts'
import { createLogicalInPlaceRestore, requireConfirmedDatabase } from '../in-place.ts'
import { resolveLoadPrograms } from '../programs.ts'
import { type EventsSourceConfig, type ResolvedEventsConfig, toLogicalConfig } from './config.ts'
import {
  type LensLoadOptions,
  type LensRestoreMode,
  loadLenses,
  requireLoadable,
  requireWatermarksArtifact,
  type SelectedLens,
  selectLenses,
} from './lens-load.ts'
import { readRecordedLog, readRecordedWatermark } from './event-log.ts'
import { digestLiveTables, EMPTY_TABLE_DIGEST } from './lens-script.ts'
import { describeRewind, rewindToEvent, requireSettled } from './restore.ts'
import { runCheckCommand, baselineCommand } from './verify.ts'

export function createEventsInPlaceRestore(config: EventsSourceConfig, connection: string): InPlaceRestore {
  const whole = createLogicalInPlaceRestore(toLogicalConfig(config), connection, async (stagingConnection, manifest, { toSequence }) => {
    if (toSequence !== undefined) await rewindToEvent(config, stagingConnection, manifest, toSequence)
  })
  const { baseline } = config
  return {
    ...whole,
    async check(manifest, confirm, choice = {}) {
      validateRestoreChoice(choice)
      if (choice.parts) return checkLensRestore(config, connection, manifest, confirm, choice)
      await whole.check(manifest, confirm)
      if (choice.toSequence !== undefined) requireSettled(manifest, choice.toSequence)
    },
    stage: async (context, manifest, source, place) =>
      place?.choice.parts ? stageLenses(manifest, place.choice.parts) : whole.stage(context, manifest, source, place),
    async rollback(manifest, place) {
      if (!place?.choice.parts) await whole.rollback(manifest, place)
    },
    restoresProjections: ({ parts }) => parts !== undefined,
    async commit(manifest, confirm, stagedId, filling) {
      if (filling?.choice.parts)
        return commitLenses(await resolveLoadPrograms(config, connection, manifest), connection, manifest, confirm, filling)
      const swapped = await whole.commit(manifest, confirm, stagedId)
      const toSequence = filling?.choice.toSequence
      return toSequence === undefined
        ? swapped
        : { ...swapped, notes: [...(swapped.notes ?? []), ...describeRewind(config, manifest, toSequence)] }
    },
    ...(baseline && {
      postChecks: [{ name: 'baseline', run: ({ signal }) => runCheckCommand(baselineCommand(baseline), connection, signal) }],
    }),
  }
}

function validateRestoreChoice({ parts, mode, toSequence }: DriverRestoreOptions): void {
  const refuse = (object: string, message: string, next: string): never => {
    throw errors.inputInvalid(message, { object, next })
  }
  if (mode && !parts) refuse('mode', '--mode needs --part: it applies to single lenses', 'choose lenses with --part, or leave --mode out')
  if (parts && !mode)
    refuse(
      'mode',
      `Cannot restore ${parts.join(', ')} into the live database without --mode: it says what happens to the present rows`,
      'add --mode empty, replace or upsert',
    )
  if (parts && toSequence !== undefined)
    refuse('toSequence', 'Cannot restore a lens up to an event', 'leave out --to-sequence, or rebuild the lens from the events')
}

async function checkLensRestore(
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
function stageLenses(manifest: Manifest, parts: readonly string[]): { database: string; bytes: number } {
  const chosen = manifest.artifacts.filter(({ part }) => parts.includes(part))
  return { database: parts.join(', '), bytes: chosen.reduce((sum, { storedBytes }) => sum + storedBytes, 0) }
}

async function commitLenses(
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
