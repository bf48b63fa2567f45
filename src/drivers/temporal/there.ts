/** What is in a live namespace already, and whether the mode of a restore lets it be. */
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import type { RestoreChoice } from '../driver.ts'
import type { Session } from '../../temporal/namespace-session.ts'
import { clashing, findNamespace, readAttributes } from './namespace.ts'
import type { Settings } from './recreate.ts'
import { findSchedules, isOurs } from './schedules.ts'

/**
 * Returns the IDs of the backed-up schedules that already exist, except those restored from the same recovery point. Fetches each by ID,
 * because the list of schedules is only eventually consistent.
 */
async function schedulesThere(session: Session, manifest: Manifest, { schedules }: Settings): Promise<string[]> {
  const there: string[] = []
  for await (const found of findSchedules(session, schedules))
    if (found && !isOurs(found, `${manifest.source}/${manifest.id}`)) there.push(found.id)
  return there.sort()
}

/**
 * Throws SOURCE_UNFIT if a search attribute has a different type, or if the mode is `empty` (the default) and a backed-up schedule already
 * exists.
 */
export async function requireFree(
  session: Session,
  manifest: Manifest,
  settings: Settings,
  { mode = 'empty' }: RestoreChoice,
): Promise<void> {
  if (!(await findNamespace(session))) return
  const [clash] = clashing(settings.attributes, await readAttributes(session))
  if (clash !== undefined)
    throw new HoldfastError(
      'SOURCE_UNFIT',
      `Cannot restore into ${session.namespace}: its search attribute ${clash} has a different type than in the recovery point`,
      {
        object: clash,
        next: `if nobody uses it, remove it: temporal operator search-attribute remove --name ${clash}`,
      },
    )
  if (mode !== 'empty') return
  const there = await schedulesThere(session, manifest, settings)
  if (there.length === 0) return
  const shown = `${there.slice(0, 5).join(', ')}${there.length > 5 ? `, and ${there.length - 5} more` : ''}`
  throw new HoldfastError('SOURCE_UNFIT', `Cannot restore into ${session.namespace}: it already has these schedules: ${shown}`, {
    object: there[0] ?? '',
    next: 'use --mode upsert to add only missing schedules, or --mode replace to replace the existing ones',
  })
}
