/** Restores an event store in place: the whole database through a staging database, optionally up to an event, or individual lenses. */
import { HoldfastError } from '../../core/errors.ts'
import type { InPlaceRestore, DriverRestoreOptions } from '../driver.ts'
import { createLogicalInPlaceRestore } from '../postgres-logical/live.ts'
import { resolveLoadPrograms } from '../postgres-logical/programs.ts'
import { runCheckCommand, baselineCommand } from './command.ts'
import { type EventsSourceConfig, toLogicalConfig } from './config.ts'
import { describeRewind, rewindToEvent, requireSettled } from './cut.ts'
import { checkLensRestore, stageLenses, commitLenses } from './lens-live.ts'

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
    restoreAside: async (context, manifest, source, place) =>
      place?.choice.parts ? stageLenses(manifest, place.choice.parts) : whole.restoreAside(context, manifest, source, place),
    async removeAside(manifest, place) {
      if (!place?.choice.parts) await whole.removeAside(manifest, place)
    },
    restoresProjections: ({ parts }) => parts !== undefined,
    async swap(manifest, confirm, oid, filling) {
      if (filling?.choice.parts)
        return commitLenses(await resolveLoadPrograms(config, connection, manifest), connection, manifest, confirm, filling)
      const swapped = await whole.swap(manifest, confirm, oid)
      const toSequence = filling?.choice.toSequence
      return toSequence === undefined
        ? swapped
        : { ...swapped, notes: [...(swapped.notes ?? []), ...describeRewind(config, manifest, toSequence)] }
    },
    ...(baseline && {
      afterwards: [{ name: 'baseline', run: ({ signal }) => runCheckCommand(baselineCommand(baseline), connection, signal) }],
    }),
  }
}

function validateRestoreChoice({ parts, mode, toSequence }: DriverRestoreOptions): void {
  const refuse = (object: string, message: string, next: string): never => {
    throw new HoldfastError('INPUT_INVALID', message, { object, next })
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
