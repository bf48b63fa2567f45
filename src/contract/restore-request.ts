/**
 * The request of a restore. The command line, the page, the API and MCP only build it, and workflows and offline
 * restores run it.
 */
import { z } from 'zod'
import { quoteShellArg } from '../core/shell.ts'
import {
  asOf,
  confirm,
  confirmable,
  credentials,
  pitrTarget,
  pointRef,
  repository,
  requester,
  scenario,
  source,
} from './input-fields.ts'
import { findConditionProblem } from '../core/row-condition.ts'
import { parseUndoValue } from './undo-values.ts'

/** How a restore treats the existing data of its destination: it refuses that data, replaces it, or adds to it. */
export const RESTORE_MODES = ['empty', 'replace', 'upsert'] as const

/** The highest number of tables or indexes that a restore loads at once. */
export const MAX_JOBS = 32

const MAX_UNDO_VALUES = 1000

function buildFields() {
  const name = z.string().min(1)
  const names = z.array(name).min(1).optional()
  const flag = z.literal(true).optional()
  const undoValue = z
    .string()
    .refine(
      (text) => parseUndoValue(text) !== undefined,
      'write the number of a transaction like 7431, a range like 7431..7460, or a range of times like 2026-01-15T14:02:00Z..2026-01-15T14:05:00Z; holdfast point history lists them',
    )
  return z.strictObject({
    source,
    ...requester,
    scenario,

    // From when
    recoveryPoint: pointRef.default('latest'),
    target: pitrTarget
      .optional()
      .describe('where the replay stops; without WAL, a time selects the last backup before it'),
    undo: z
      .preprocess(
        (value: string | string[]) => [value].flat(),
        z
          .array(undoValue)
          .min(1)
          .max(MAX_UNDO_VALUES, `name at most ${MAX_UNDO_VALUES} transactions, or use ranges like 7431..7460`),
      )
      .optional()
      .describe(
        'with walSource: the transactions to undo together, as IDs, ranges of IDs like 7431..7460, or ranges of times; by default, the change of `tables` that stands out',
      ),
    switchWal: z
      .boolean()
      .optional()
      .describe('false: do not make the live server archive its current WAL segment for the target'),
    promote: z.boolean().optional().describe('false: leave the new instance paused at the target'),
    repository,
    asOf,

    // To where
    inPlace: z.boolean().optional().describe('replace the live data; by default, the restore creates a new instance'),
    server: name.optional().describe('PostgreSQL dumps: restore to this entry of servers'),
    into: name
      .optional()
      .describe('restore to this destination instead of the original location; with server, the name of the database'),
    mode: z.enum(RESTORE_MODES).optional().describe('how to handle existing data'),
    confirm,
    ...confirmable,
    safetyBackup: z.boolean().default(true).describe('false: do not back up the live system before it is replaced'),
    credentials,
    roles: z
      .record(name, name)
      .optional()
      .describe('the role that replaces each role of the source; * stands for all that cannot be kept'),
    createRoles: flag.describe('create the roles that the database uses and the server lacks'),
    jobs: z
      .number()
      .int()
      .min(1)
      .max(MAX_JOBS)
      .optional()
      .describe(
        'PostgreSQL dumps: the number of tables or indexes to load at once; by default, it follows the destination',
      ),

    // Selection of parts
    parts: names.describe('restore only these parts of the recovery point'),
    patterns: names.describe('files and buckets: restore only the paths that match these globs, and `parts`'),
    tables: names.describe('PostgreSQL: restore these tables, and show what copyBack would change'),
    relatedTables: z
      .boolean()
      .optional()
      .describe('false: do not also restore the tables that refer to `tables` by foreign keys'),
    where: name
      .max(10_000)
      .optional()
      .describe('an SQL condition that selects the rows of `tables`, like user_id = 7; it is recorded with the run'),
    revert: names.describe('PostgreSQL dumps: prepare to put the old values of these columns of one table back'),
    allRows: flag.describe('also load the rows of large `tables` that the live database still has'),
    skipUnrestorable: flag.describe(
      'go on without damaged files, or without the objects that PostgreSQL rejects, and list them',
    ),
    acceptDifferences: names.describe('keep these tables even if their loaded rows differ from the backup'),
  })
}

/** A valid request, with its defaults applied. */
export type RestoreInput = z.output<ReturnType<typeof buildFields>>

/** Builds the schema of a request. It refuses the combinations of {@link findRestoreConflict}. */
export const buildRestoreRequestSchema = () =>
  buildFields().superRefine((request, context) => {
    const conflict = findRestoreConflict(request)
    if (conflict) context.addIssue({ code: 'custom', message: conflict.message })
  })

/** A field of a request or of its target. */
export type RestoreField = keyof RestoreInput | `target.${keyof z.output<typeof pitrTarget>}`

/** The fields that are on unless the request turns them off. */
const ON_BY_DEFAULT = ['safetyBackup', 'relatedTables', 'switchWal', 'promote']

/** Returns the fields that differ from their defaults. */
export function listUsedFields({ recoveryPoint = 'latest', ...request }: Partial<RestoreInput>): Set<RestoreField> {
  const targets = Object.entries(request.target ?? {}).map(([key, value]) => [`target.${key}`, value] as const)
  const entries = [...Object.entries(request), ...targets, ['recoveryPoint', recoveryPoint !== 'latest'] as const]
  return new Set(
    entries.flatMap(([key, value]) =>
      value === undefined || value === ON_BY_DEFAULT.includes(key) ? [] : (key as RestoreField),
    ),
  )
}

const DRIVER_FIELDS: RestoreField[] = ['parts', 'patterns', 'mode', 'into', 'skipUnrestorable']
/** With one of these, the recovery point is chosen first, and a target only limits the replay after it. */
const POINT_FIRST_FIELDS: RestoreField[] = ['inPlace', 'server', 'recoveryPoint', ...DRIVER_FIELDS]
/** These need a recovery whose target selects the base backup. */
const PLANNED_FIELDS: RestoreField[] = [
  'target.lsn',
  'target.xid',
  'target.name',
  'target.timeline',
  'switchWal',
  'promote',
]

/** Returns true for a point-in-time recovery to a new instance, whose target selects the base backup. */
export function selectsBaseBackup(request: Partial<RestoreInput>): boolean {
  const used = listUsedFields(request)
  return used.has('target') && !POINT_FIRST_FIELDS.some((field) => used.has(field))
}

/** Each rule has two groups of fields that cannot be combined, and further advice. */
const EXCLUSIONS: [RestoreField[], RestoreField[], string?][] = [
  [['inPlace', 'tables', 'credentials', 'parts', 'patterns', 'mode', 'target.endOfLog'], ['server']],
  [
    ['inPlace', ...DRIVER_FIELDS],
    ['tables'],
    ': the restore prints the command that copies the table into the live database',
  ],
  [['undo'], ['recoveryPoint', 'target.time', 'target', 'inPlace', 'server', ...DRIVER_FIELDS]],
  [
    PLANNED_FIELDS,
    POINT_FIRST_FIELDS,
    '. Such a restore can stop at a time, at a sequence number or at the end of the log',
  ],
]

/** Each of these fields needs one of the listed fields. */
const REQUIREMENTS: [RestoreField, RestoreField[]][] = [
  ['relatedTables', ['tables']],
  ['where', ['tables']],
  ['revert', ['tables']],
  ['allRows', ['tables', 'undo']],
  ['confirm', ['inPlace', 'server']],
  ['safetyBackup', ['inPlace', 'server']],
  ['server', ['into']],
  ['roles', ['server', 'inPlace']],
  ['createRoles', ['server']],
  ['acceptDifferences', ['server', 'inPlace']],
  ['credentials', ['inPlace']],
  ['switchWal', ['target']],
  ['promote', ['target']],
]

/**
 * Finds a field that would have no effect, because ignoring it would mislead the user. The driver checks its own
 * options later.
 *
 * @param label - Returns the name by which the user knows a field, such as an option of the command line.
 * @returns The parts of an INPUT_INVALID error, or undefined.
 */
export function findRestoreConflict(request: Partial<RestoreInput>, label: (field: RestoreField) => string = String) {
  const used = listUsedFields(request)
  const findUsed = (fields: RestoreField[]) => fields.find((field) => used.has(field))
  const refuse = (field: RestoreField, problem: string, advice = '') => {
    return { object: label(field), message: `${label(field)} ${problem}`, next: `leave ${label(field)} out${advice}` }
  }

  for (const [fields, others, advice] of EXCLUSIONS) {
    const [field, other] = [findUsed(fields), findUsed(others)]
    if (field && other) return refuse(field, `cannot be combined with ${label(other)}`, advice)
  }
  if (used.has('recoveryPoint') && used.has('target') && used.has('tables'))
    return refuse('target', `cannot be combined with both ${label('recoveryPoint')} and ${label('tables')}`)
  for (const [field, others] of REQUIREMENTS) {
    const needed = others.map((other) => label(other)).join(' or ')
    if (used.has(field) && !findUsed(others)) return refuse(field, `needs ${needed}`, `, or add ${needed}`)
  }
  if (request.revert && request.tables?.length !== 1)
    return refuse('revert', 'takes the columns of one table', ', or name one table')
  const problem = findConditionProblem(request.where ?? '')
  if (problem)
    return {
      ...refuse('where', problem),
      next: 'write one condition on the columns of the table, like user_id in (7, 8)',
    }
  return undefined
}

/** Returns the options that a request passes to the driver of its source. */
export function toDriverOptions(request: Partial<RestoreInput>) {
  const { parts, patterns, tables, mode, roles, createRoles, skipUnrestorable, acceptDifferences, jobs } = request
  const { time, sequence, endOfLog } = request.target ?? {}
  // With a server, `into` is the name of the database, which is part of the destination.
  const into = request.server === undefined ? request.into : undefined
  return {
    parts,
    patterns,
    tables,
    into,
    mode,
    time,
    sequence,
    endOfLog,
    roles,
    createRoles,
    skipUnrestorable,
    acceptDifferences,
    jobs,
  }
}

/** The options of `holdfast restore` that set each field. */
const COMMAND_OPTIONS: Partial<Record<RestoreField, string>> = {
  inPlace: '--in-place',
  server: '--server',
  confirm: '--confirm',
  parts: '--part',
  patterns: '--pattern',
  tables: '--table',
  relatedTables: '--no-related-tables',
  where: '--where',
  revert: '--revert',
  undo: '--undo',
  allRows: '--all-rows',
  into: '--into',
  roles: '--role',
  acceptDifferences: '--accept-difference',
  mode: '--mode',
  'target.time': '--time',
  'target.lsn': '--target lsn',
  'target.xid': '--target xid',
  'target.name': '--target name',
  'target.sequence': '--target sequence',
  'target.endOfLog': '--target end-of-log',
  'target.timeline': '--target timeline',
  repository: '--repository',
  asOf: '--as-of',
  credentials: '--credentials',
  createRoles: '--create-roles',
  jobs: '--jobs',
  skipUnrestorable: '--skip-unrestorable',
  scenario: '--scenario',
  reason: '--reason',
  safetyBackup: '--no-safety-backup',
}

/** Returns the name that a field has on the command line. */
export const toCommandOption = (field: RestoreField): string =>
  COMMAND_OPTIONS[field] ?? (field === 'recoveryPoint' ? 'a recovery point' : `a ${field}`)

/** Formats the `holdfast restore` command for a request, so that a message can suggest it. */
export function formatRestoreCommand(
  request: Partial<RestoreInput> & Pick<RestoreInput, 'source' | 'recoveryPoint'>,
): string {
  const used = listUsedFields(request)
  const roles = Object.entries(request.roles ?? {}).map((pair) => pair.join('='))
  const values: Record<string, unknown> = { ...request, ...request.target, roles }
  const words = Object.entries(COMMAND_OPTIONS).flatMap(([field, option]) => {
    const value = used.has(field as RestoreField) ? values[field.replace('target.', '')] : []
    const separator = option.includes(' ') ? '=' : ' '
    return typeof value === 'boolean'
      ? option
      : [value].flat().map((item) => `${option}${separator}${quoteShellArg(String(item))}`)
  })
  const isChosenByTime = request.recoveryPoint === 'latest' && (used.has('target.time') || used.has('undo'))
  return ['holdfast restore', request.source, ...(isChosenByTime ? [] : [request.recoveryPoint]), ...words].join(' ')
}
