/** Restores an event store in place: the whole database through a staging database, optionally up to an event, or individual lenses. */
import { HoldfastError } from '../../core/errors.ts'
import type { LiveRestore, RestoreChoice } from '../driver.ts'
import { createLive } from '../postgres-logical/live.ts'
import { readyToLoad } from '../postgres-logical/programs.ts'
import { ask, baselineQuestion } from './command.ts'
import { type EventsSourceConfig, logicalOf } from './config.ts'
import { cutNotes, cutTo, requireSettled } from './cut.ts'
import { checkLenses, lensesAside, swapLenses } from './lens-live.ts'

export function createEventsLive(config: EventsSourceConfig, connection: string): LiveRestore {
  const whole = createLive(logicalOf(config), connection, async (made, manifest, { toSequence }) => {
    if (toSequence !== undefined) await cutTo(config, made, manifest, toSequence)
  })
  const { baseline } = config
  return {
    ...whole,
    async check(manifest, confirm, choice = {}) {
      refuseMeaningless(choice)
      if (choice.parts) return checkLenses(config, connection, manifest, confirm, choice)
      await whole.check(manifest, confirm)
      if (choice.toSequence !== undefined) requireSettled(manifest, choice.toSequence)
    },
    restoreAside: async (context, manifest, source, place) =>
      place?.choice.parts ? lensesAside(manifest, place.choice.parts) : whole.restoreAside(context, manifest, source, place),
    async removeAside(manifest, place) {
      if (!place?.choice.parts) await whole.removeAside(manifest, place)
    },
    restoresProjections: ({ parts }) => parts !== undefined,
    async swap(manifest, confirm, oid, filling) {
      if (filling?.choice.parts) return swapLenses(await readyToLoad(config, connection, manifest), connection, manifest, confirm, filling)
      const swapped = await whole.swap(manifest, confirm, oid)
      const toSequence = filling?.choice.toSequence
      return toSequence === undefined
        ? swapped
        : { ...swapped, notes: [...(swapped.notes ?? []), ...cutNotes(config, manifest, toSequence)] }
    },
    ...(baseline && { afterwards: [{ name: 'baseline', run: ({ signal }) => ask(baselineQuestion(baseline), connection, signal) }] }),
  }
}

function refuseMeaningless({ parts, mode, toSequence }: RestoreChoice): void {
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
