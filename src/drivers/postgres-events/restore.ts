/** Restores an event store to a new instance, and rewinds a restored store to a given event number. */
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import type { ArtifactSource, DriverContext, RestoreOutput, DriverRestoreOptions, ReplayStopTarget } from '../driver.ts'
import { destroyInstance } from '../postgres-common/instance.ts'
import { restoreScratch } from '../postgres-logical/restore.ts'
import { toLogicalConfig, type ResolvedEventsConfig } from './config.ts'
import { describeRewind, rewindToEvent, requireSettled } from './cut.ts'
import { readRecordedLog } from './log.ts'

export interface EventsRestoreOptions {
  dir: string
  to?: ReplayStopTarget
  choice?: DriverRestoreOptions
}

export async function restore(
  config: ResolvedEventsConfig,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  { dir, to, choice = {} }: EventsRestoreOptions,
): Promise<RestoreOutput> {
  if (choice.parts || choice.mode)
    throw new HoldfastError('INPUT_INVALID', '--part and --mode need --in-place: a new instance gets the whole recovery point', {
      object: choice.parts ? 'parts' : 'mode',
      next: 'add --in-place, or leave them out',
    })
  const sequence = to ? requireTargetSequence(to) : choice.toSequence
  if (sequence !== undefined) requireSettled(manifest, sequence)
  const restored = await restoreScratch(toLogicalConfig(config), context, manifest, source, { dir })
  if (sequence === undefined) return restored
  try {
    context.onProgress({ phase: 'cut' })
    await rewindToEvent(config, restored.target.connection, manifest, sequence)
  } catch (error) {
    await destroyInstance(dir)
    throw error
  }
  return { ...restored, stoppedAt: { sequence: String(sequence), paused: false }, notes: describeRewind(config, manifest, sequence) }
}

function requireTargetSequence(target: ReplayStopTarget): number {
  if (target.sequence !== undefined) return target.sequence
  const given = Object.keys(target).filter((key) => key !== 'timeline')
  throw new HoldfastError(
    'INPUT_INVALID',
    `Cannot recover an event store by ${given.join(', ') || 'nothing'}: it needs the sequence of an event`,
    {
      object: 'target',
      next: 'add --sequence, like --sequence 12345; to recover by time, use a source with the driver postgres-physical',
    },
  )
}

/**
 * Selects the oldest recovery point whose log is settled up to the target event, so that data outside the log is as close as possible to
 * that event.
 *
 * @throws TARGET_OUT_OF_RANGE if no recovery point covers the event.
 */
export function planEventRecovery(
  target: ReplayStopTarget,
  manifests: readonly Manifest[],
): { label: string; timeline: number; pointId: string } {
  const sequence = requireTargetSequence(target)
  const points = manifests.filter(({ inventory }) => inventory?.['event log']).toSorted((a, b) => (a.createdAt < b.createdAt ? -1 : 1))
  const first = points.find((manifest) => readRecordedLog(manifest).settled >= BigInt(sequence))
  if (first) return { label: first.id, timeline: 1, pointId: first.id }
  const newest = points.at(-1)
  if (!newest)
    throw new HoldfastError('TARGET_OUT_OF_RANGE', 'Cannot recover to an event: no recovery point has an event log', {
      object: 'sequence',
      next: 'take a backup first',
    })
  requireSettled(newest, sequence)
  return { label: newest.id, timeline: 1, pointId: newest.id }
}
