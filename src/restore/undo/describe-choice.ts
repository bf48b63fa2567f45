/** Explains to the user which transaction a repair undoes, or why it undoes none. Performs no I/O. */
import {
  describeCandidate,
  describeMinutes,
  describeSearchRange,
  formatCommitTime,
  formatUndoCommand,
  labelCandidate,
  type UndoCandidate,
  type UndoneTransaction,
} from '../../contract/undo.ts'
import { formatRestoreCommand } from '../../contract/restore-request.ts'
import { errors } from '../../core/errors.ts'
import { formatRowCount } from '../../core/format.ts'
import { describeTableDrop } from '../../core/retention/table-changes.ts'
import { formatTableHistoryCommand } from '../../core/shell.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import type { TriedCandidates } from './choose-candidate.ts'
import { estimateLostRows, findUndoTime, NEGLIGIBLE_FACTOR, omitFromMinutes } from './propose-candidates.ts'
import type { MistakeQuery, MistakeSearch } from './search-wal.ts'

const MAX_NAMED = 4

/** Returns two lines for each candidate: its changes, and the command that undoes it. */
const listWithCommands = ({ source, tables, where, revert }: MistakeQuery, candidates: readonly UndoneTransaction[]) =>
  candidates.flatMap((candidate) => [
    `  ${describeCandidate(candidate)}`,
    `    ${formatUndoCommand({ source, tables: [...tables], where, revert: revert && [...revert] }, candidate)}`,
  ])

/** Returns the command that repairs from a dump instead of the WAL, if a dump has the table. */
export const formatDumpCommand = ({ source, tables, where, revert }: MistakeQuery, { dumpId }: MistakeSearch) =>
  dumpId &&
  formatRestoreCommand({ source, tables: [...tables], where, revert: revert && [...revert], recoveryPoint: dumpId })

/** Names the largest candidates that were not attempted, unless they are negligible compared with `chosen`. */
function describeOthers(
  query: MistakeQuery,
  found: MistakeSearch,
  tried: readonly UndoCandidate[],
  chosen?: UndoCandidate,
): string[] {
  const { source, tables, revert } = query
  const getSize = (candidate: UndoCandidate) => Math.max(candidate.updated, revert ? 0 : estimateLostRows(candidate))
  const largest = found.search.candidates
    .filter((candidate) => getSize(candidate) > 0)
    .filter(
      (candidate) =>
        !chosen || estimateLostRows(candidate) > 0 || candidate.updated * NEGLIGIBLE_FACTOR > getSize(chosen),
    )
    .sort((a, b) => getSize(b) - getSize(a))
  const others = [...new Set([...found.proposed, ...largest])].filter(
    (candidate) => !labelCandidate(candidate) && !tried.some(({ lsn }) => lsn === candidate.lsn),
  )
  if (others.length === 0) return []
  const named = others.slice(0, MAX_NAMED)
  return [
    ...(chosen
      ? [
          'Other transactions. To choose one, add --undo with its number:',
          ...named.map((other) => `  ${describeCandidate(other)}`),
        ]
      : ['The largest changes:', ...listWithCommands(query, named)]),
    ...(others.length > MAX_NAMED ? [`For more: ${formatTableHistoryCommand(source, tables[0])}`] : []),
  ]
}

/** Returns the command that undoes several candidates together, in all their tables. */
const formatJointCommand = ({ source }: MistakeQuery, candidates: readonly UndoCandidate[]): string =>
  formatUndoCommand({ source }, { undo: candidates.flatMap(({ undo }) => undo) })

function describeCompanions(query: MistakeQuery, chosen: UndoCandidate): string[] {
  const { companions } = chosen
  if (!companions) return []
  return [
    'These bursts ran at about the same time, and stay. They may be other statements of the same script:',
    ...companions.map((other) => `  ${describeCandidate(other)}`),
    `To undo all of them together: ${formatJointCommand(query, [chosen, ...companions])}`,
  ]
}

const describeSkipped = (skipped: readonly UndoneTransaction[]): string[] =>
  skipped.map((candidate) => `${describeCandidate(candidate)}, but none of that matches the request and is still lost`)

/** Shows when the small transactions ran, if together they have deleted more than `rows`. */
function describeLoop({ revert }: MistakeQuery, { search, proposed }: MistakeSearch, rows: number): string[] {
  const known = search.candidates.filter(
    (candidate) => candidate.undoneBy || candidate.isRepair || proposed.includes(candidate),
  )
  const rest = known.reduce((sum, { deleted }) => sum - deleted, search.totals.deleted)
  if (revert || rest <= rows) return []
  // The minutes lack the undone transactions already.
  const open = known.filter(({ undoneBy }) => !undoneBy)
  return [
    `Transactions that do not stand out deleted ${formatRowCount(rest)} in all. If they were the mistake, add --undo with their range of times, as FIRST..LAST:`,
    ...describeMinutes(omitFromMinutes(search, open)),
  ]
}

/**
 * Returns the notes of a repair that undoes `chosen`.
 *
 * @param skipped - The candidates that were tried, and have nothing to undo.
 */
export function describeChoice(
  query: MistakeQuery,
  found: MistakeSearch,
  { chosen, skipped }: { chosen: UndoCandidate; skipped: readonly UndoneTransaction[] },
): string[] {
  if (found.named) {
    const leftOut = found.named.kind === 'found' ? found.named.leftOut.slice(0, MAX_NAMED) : []
    const heading = 'Other transactions in the range stay. To undo them too, add --undo with their numbers:'
    return leftOut.length > 0 ? [heading, ...leftOut.map((candidate) => `  ${describeCandidate(candidate)}`)] : []
  }
  const undone = found.search.candidates.find(
    ({ lsn, undoneBy }) => lsn !== chosen.lsn && undoneBy?.some(({ at }) => at > chosen.time),
  )
  return [
    ...describeCompanions(query, chosen),
    ...describeSkipped(skipped),
    ...(undone ? [`${describeCandidate(undone)}. That is undone already: check that this one was a mistake too`] : []),
    ...describeOthers(query, found, [chosen, ...skipped], chosen),
    ...describeLoop(query, found, Math.max(estimateLostRows(chosen), chosen.updated)),
    ...describeSearchRange(found.search),
  ]
}

/** Returns the warnings about the candidate that a repair undoes. */
export const warnOfCandidate = ({ isRunning, hasRoutine, isReplicated }: UndoCandidate): Warning[] => [
  ...toWarnings(
    'point-choice',
    isRunning &&
      'These transactions continue up to the end of the WAL, so their script may still be running. Stop it, and repeat this restore',
    hasRoutine &&
      'Routine transactions of the same shape ran at the same time, and cannot be told from these. Some may be undone too, or the last batch may be missing: check the preview',
  ),
  ...toWarnings(
    'dependents',
    isReplicated &&
      'The change came from a subscription. Undo it on the publisher, which replicates the repair. If both are repaired, the replication stops at a duplicate key',
  ),
]

/**
 * Returns the candidate that the values of `--undo` select.
 *
 * @throws NOT_FOUND if a value matches nothing, or its range begins before the searched WAL.
 * @throws INPUT_INVALID if a range has transactions of several shapes, or overlaps another.
 */
export function requireNamed(query: MistakeQuery, { named, search }: MistakeSearch): UndoCandidate {
  const { source, tables } = query
  if (named?.kind === 'found') {
    const { candidate } = named
    return candidate.table || candidate.ddl || tables.length === 0
      ? candidate
      : { ...candidate, table: tables.join(', ') }
  }
  const object = named?.value
  if (named?.kind === 'ambiguous')
    throw errors.inputInvalid(
      [`The range ${object} has transactions of several shapes:`, ...listWithCommands(query, named.choices)].join('\n'),
      {
        object,
        next: `run the command of the mistake. To undo all of these together: ${formatJointCommand(query, named.choices)}`,
      },
    )
  if (named?.kind === 'overlapping')
    throw errors.inputInvalid(`The range ${object} overlaps another value of --undo`, {
      object,
      next: 'write one range that covers both',
    })
  const problem =
    named?.kind === 'incomplete'
      ? `The range ${object} begins before the searched WAL of ${source}`
      : `No committed transaction ${object} has changed anything in ${source}`
  throw errors.notFound([problem, ...describeSearchRange(search)].join('. '), {
    object,
    next: `choose one from ${formatTableHistoryCommand(source, tables[0])}, or replace --undo with --time`,
  })
}

/**
 * Returns the notes of a repair that falls back to the dumps, because no single candidate fits.
 *
 * @throws INPUT_INVALID if several candidates fit, or if the WAL has deletions or updates that a dump knows nothing of.
 */
export function explainNoChoice(
  query: MistakeQuery,
  found: MistakeSearch,
  { fitting, skipped }: TriedCandidates,
): string[] {
  const { search, earlierLoss } = found
  const dumpCommand = formatDumpCommand(query, found)
  const dump = dumpCommand === undefined ? [] : [`To use the dump all the same: ${dumpCommand}`]
  const refuse = (lines: string[]) =>
    errors.inputInvalid([...lines, ...dump].join('\n'), {
      object: query.source,
      next: 'run the command of the mistake. To undo several transactions together, repeat --undo, or write FIRST..LAST',
    })
  if (fitting.length > 1)
    throw refuse(['Several changes fit the request, so none was chosen:', ...listWithCommands(query, fitting)])

  const undone = search.candidates.find((candidate) => findUndoTime(candidate, query))
  const details = [
    ...describeSkipped(skipped),
    ...describeOthers(query, found, skipped),
    ...describeLoop(query, found, 0),
    ...describeSearchRange(search),
  ]
  if (earlierLoss)
    return [
      `The searched WAL does not reach back to ${formatCommitTime(earlierLoss.from.createdAt)}, after which ${describeTableDrop(earlierLoss)}, so the dumps are used`,
      ...details,
    ]

  // A dump would bring back deliberately deleted rows, and rows that have moved or changed since.
  const isContradicted =
    search.totals.deleted + search.totals.updated > 0 ||
    search.candidates.some((candidate) => candidate.table !== undefined && estimateLostRows(candidate) > 0)
  if (!isContradicted && !undone) return ['No transaction in the WAL stands out, so the dumps are used', ...details]
  throw refuse([
    undone
      ? `The mistake is undone already, and no other transaction stands out. ${describeCandidate(undone)}`
      : `No ${skipped.length > 0 ? 'other ' : ''}transaction in the WAL stands out. The dumps are not used, because they would also revive rows that were deleted or changed on purpose`,
    ...details,
  ])
}
