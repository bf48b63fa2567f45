/** Describes what a restore in place or a copy-back would change, for the person who confirms it. Performs no I/O. */
import type { ItemsAtRisk, Preview } from '../../src/contract/decisions.ts'
import type { CopyBackInput } from '../../src/contract/inputs.ts'
import { describeCandidate, type UndoneTransaction } from '../../src/contract/undo.ts'
import { formatTimeSpan, printable } from '../../src/core/format.ts'
import { findEmptiedTables, omittedNames } from '../../src/core/points/omissions.ts'
import { getHistoryTime, type Manifest, type Omission } from '../../src/core/records/schemas.ts'
import type { LiveTarget, RestoreDiff } from '../../src/driver-kit/driver.ts'
import type { DriverRestoreOptions } from '../../src/driver-kit/job.ts'
import { formatChangeLines } from '../../src/driver-kit/confirm-in-place.ts'
import type { TablesPreview } from '../../src/restore/tables/preview.ts'
import type { SavedRevert } from '../../src/restore/tables/revert.ts'
import {
  describeRevert,
  listPreviewRemarks,
  listPreviewTriggers,
  tabulatePreview,
} from '../../src/contract/table-preview.ts'
import { selectsParts } from '../../src/driver-kit/requested-paths.ts'

interface InPlaceFacts {
  manifest: Manifest
  options: DriverRestoreOptions
  safetyBackup: boolean
  target: LiveTarget
  /** Sentences about what the restore leaves out or cannot check. */
  limits?: readonly string[]
  /** The omissions that apply to this restore. By default, all of the manifest. */
  omissions?: readonly Omission[]
  /**
   * The comparison with the live data, or the reason why the driver did not compare them. Absent if the driver cannot
   * compare.
   */
  difference?: RestoreDiff | string
}

const SAFETY_BACKUP =
  'A safety backup of the live data is taken first. It does not contain writes that arrive after it.'

/** Builds the preview of a restore in place. */
export function describeRestorePreview({
  manifest,
  options,
  safetyBackup,
  target,
  limits = [],
  omissions = manifest.omissions ?? [],
  difference,
}: InPlaceFacts): Preview {
  const { id, kind } = manifest
  const age = formatTimeSpan(getHistoryTime(manifest))
  const origin = `${id}, ${kind === 'recovered' ? 'the state of' : 'taken'} ${age} ago`
  const emptied = findEmptiedTables(manifest)
  const lostRows = emptied
    ? [[`ALL ROWS of the unlogged tables ${omittedNames(emptied)}`, emptied.next ?? []].flat().join('. ')]
    : []
  // The target and the limits describe the others.
  const {
    server: _server,
    roles: _roles,
    createRoles: _createRoles,
    skipUnrestorable: _skipUnrestorable,
    ...chosen
  } = options
  const choices = Object.entries(chosen).flatMap(([name, value]) =>
    value === undefined ? [] : `${name}: ${[value].flat().join(', ')}`,
  )
  // The safety backup contains the source, which is not the destination if `into` is set.
  const isBackedUp = safetyBackup && options.into === undefined
  const { passwords, omitted = [] } = Object.groupBy(omissions, ({ id }) =>
    id === 'role-passwords' ? 'passwords' : 'omitted',
  )
  const preview = {
    action: `Restore ${origin}, over ${target.name}${choices.length > 0 ? ` (${choices.join('; ')})` : ''}`,
    fingerprint: target.fingerprint,
    notes: [
      ...(target.effects ?? []).map((effect) => `Effect: ${effect}.`),
      ...limits.map((limit) => `Note: ${limit}.`),
      ...omitted.map(
        (omission) => `Not in the backup, and so not restored: ${omittedNames(omission)} (${omission.reason}).`,
      ),
    ],
    background: [
      `Confirm only if ${target.condition}.`,
      ...(target.routineEffects ?? []).map((effect) => `Effect: ${effect}.`),
      ...(passwords
        ? [
            'Existing roles keep their passwords. The backup has none, so a role that the restore has to recreate needs a new one.',
          ]
        : []),
    ],
  }
  if (target.isMissing)
    return {
      ...preview,
      action: `Create ${target.name} from ${origin}`,
      loss: [
        `Nothing more: the database does not exist, so no safety backup is needed. ${manifest.consistency.endsAtDrop ? 'It comes back with its last commit' : 'The writes after the backup do not come back'}.`,
      ],
    }
  const ofSource = `A safety backup of the source is taken first. Do not rely on it for ${options.into}, which may be outside the source.`
  const protection = isBackedUp ? SAFETY_BACKUP : safetyBackup ? ofSource : 'NO SAFETY BACKUP of this data is taken.'
  if (typeof difference !== 'object') {
    const notListed = difference === undefined ? [] : [`The changes are not listed: ${difference}.`]
    return { ...preview, loss: [describeLostChanges(options, age), ...lostRows, ...notListed, protection] }
  }
  const { added, changed, removed, same, changes, estimate } = difference
  const unlisted = added + changed + removed - changes.length
  const totals = `The restore would overwrite ${changed} and remove ${removed} items. It would add ${added} and leave ${same}.`
  return {
    ...preview,
    loss: [...(estimate ? [describeLostChanges(options, age), ...estimate] : [totals]), ...lostRows, protection],
    details: [...formatChangeLines(difference).map(printable), ...(unlisted > 0 ? [`and ${unlisted} more`] : [])],
    changes: { items: changes.map((item) => ({ ...item, name: printable(item.name) })), unlisted },
    atRisk: listItemsAtRisk(difference, isBackedUp),
  }
}

function describeLostChanges(
  { time, sequence, endOfLog, mode, server, into, ...options }: DriverRestoreOptions,
  age: string,
): string {
  if (server?.isSource === false)
    return `The present contents of ${server.database} on ${server.name}. The old database is kept under another name.`
  const scope = selectsParts(options) ? 'to the restored parts' : 'to the live data'
  if (mode === 'empty') return 'Nothing: the restore fails if the destination has data.'
  if (mode === 'upsert') return 'The current value of every item that is also in the recovery point.'
  if (into !== undefined) return `The present contents of ${into}, if it has any.`
  if (endOfLog) return `All changes ${scope} that are not in the archived WAL.`
  const start = time ?? (sequence === undefined ? `the backup, ${age} ago` : `event ${sequence}`)
  return `All changes ${scope} since ${start}, including those made after this preview.`
}

/** Returns the live items that a restore would overwrite or remove. */
export const listItemsAtRisk = ({ changed, removed, changes }: RestoreDiff, isBackedUp: boolean): ItemsAtRisk => ({
  count: changed + removed,
  removed,
  names: changes.flatMap(({ change, name }) => (change === 'added' ? [] : printable(name))),
  isBackedUp,
})

/** Builds the preview of a copy-back from an instance that has the writes up to `dataTime` (ISO 8601). */
export function describeCopyBackPreview(
  input: CopyBackInput,
  { tables, dependents = [] }: TablesPreview,
  {
    dataTime,
    recoveryPoint = '',
    revert,
    fingerprint,
    undo,
  }: {
    undo?: UndoneTransaction
    dataTime?: string
    recoveryPoint?: string
    revert?: SavedRevert
    fingerprint?: string
  },
): Preview {
  const copied = input.dependents === 'only' ? [] : tables.filter(({ lostWith }) => !lostWith)
  const subject = `${input.dependents === 'only' ? 'the dependent objects of ' : ''}${input.tables.join(', ')}`
  const triggers = listPreviewTriggers(copied).join(', ')
  const preview = {
    table: copied.length > 0 ? tabulatePreview(copied, { revert, undo }) : undefined,
    details: [
      ...listPreviewRemarks(copied),
      ...(input.dependents ? dependents.map((name) => `Recreates ${name}`) : []),
    ],
    notes: [
      ...(triggers ? [`These triggers ${input.triggers ? 'fire' : 'do not fire'}: ${triggers}`] : []),
      ...tables.flatMap(({ name, lostWith, isUnchanged }) =>
        lostWith && !isUnchanged ? `${name} has lost rows too, and is not copied back.` : [],
      ),
      ...(!input.dependents && dependents.length > 0
        ? [`These dependent objects are not recreated: ${dependents.join(', ')}`]
        : []),
    ],
  }
  const action = `Copy ${subject} from ${input.instance} into the live database of ${input.source}`
  const scope = undo
    ? `The copy-back undoes this mistake, and keeps the changes of other transactions. ${describeCandidate(undo)}.`
    : `Rows that were written after ${dataTime ?? 'the backup'} and deleted since are not in the backup, and stay lost. Their number is unknown.`
  if (!fingerprint)
    return {
      ...preview,
      action,
      loss: [scope, 'The copy-back itself removes nothing: it only adds rows, tables and their dependent objects.'],
    }

  const sum = (kind: 'reverted' | 'removed') =>
    copied.reduce((rows, { rowChanges }) => rows + (rowChanges?.[kind] ?? 0), 0)
  return {
    ...preview,
    action: revert
      ? `Revert ${revert.columns.join(', ')} of ${revert.table} in the live database of ${input.source}`
      : action,
    loss: [revert ? describeRevert(recoveryPoint, revert) : scope, SAFETY_BACKUP],
    fingerprint,
    atRisk: { count: sum('reverted') + sum('removed'), removed: sum('removed'), names: [], isBackedUp: true },
  }
}
