/** What is in a live namespace already, and whether the mode of a restore lets it be. */
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import type { DriverRestoreOptions } from '../driver.ts'
import type { NamespaceSession } from '../../temporal/namespace-session.ts'
import { findConflictingAttributes, findNamespace, readSearchAttributes } from './namespace.ts'
import type { NamespaceSettings } from './recreate.ts'
import { findSchedules, isRestoredFrom } from './schedules.ts'

/**
 * Returns the IDs of the backed-up schedules that already exist, except those restored from the same recovery point. Fetches each by ID,
 * because the list of schedules is only eventually consistent.
 */
async function findConflictingSchedules(
  session: NamespaceSession,
  manifest: Manifest,
  { schedules }: NamespaceSettings,
): Promise<string[]> {
  const conflicts: string[] = []
  for await (const found of findSchedules(session, schedules))
    if (found && !isRestoredFrom(found, `${manifest.source}/${manifest.id}`)) conflicts.push(found.id)
  return conflicts.sort()
}

/**
 * Throws SOURCE_UNFIT if a search attribute has a different type, or if the mode is `empty` (the default) and a backed-up schedule already
 * exists.
 */
export async function requireNoConflicts(
  session: NamespaceSession,
  manifest: Manifest,
  settings: NamespaceSettings,
  { mode = 'empty' }: DriverRestoreOptions,
): Promise<void> {
  if (!(await findNamespace(session))) return
  const [clash] = findConflictingAttributes(settings.attributes, await readSearchAttributes(session))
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
  const conflicts = await findConflictingSchedules(session, manifest, settings)
  if (conflicts.length === 0) return
  const shown = `${conflicts.slice(0, 5).join(', ')}${conflicts.length > 5 ? `, and ${conflicts.length - 5} more` : ''}`
  throw new HoldfastError('SOURCE_UNFIT', `Cannot restore into ${session.namespace}: it already has these schedules: ${shown}`, {
    object: conflicts[0] ?? '',
    next: 'use --mode upsert to add only missing schedules, or --mode replace to replace the existing ones',
  })
}
