/** Defines the problems that a load of a dump reports, and formats them for people. Performs no I/O. */
import type { Manifest } from '../../core/records/schemas.ts'
import type { Warning } from '../../core/warnings.ts'
import { describeEntry, type TocEntry } from '../backup/dump-toc.ts'
import { isDenied, isUndefined, type ServerError } from './server-errors.ts'
import { formatFirstNames } from '../../core/format.ts'

/** The names that identify a recovery point in a command. */
export type PointName = Pick<Manifest, 'source' | 'id'>

/** A definition or table data that the server rejected. */
export interface MissingObject {
  entry?: TocEntry
  /** The rejected statement. Undefined if table data was rejected. */
  statement?: string
  /** Unqualified name of the table whose data was rejected. */
  table?: string
  error: ServerError
}

const STEP_NAMES = {
  beforeLoad: 'preparing its restore',
  afterLoad: 'finishing its restore',
  startJobs: 'starting its background jobs',
}
export type ExtensionStep = keyof typeof STEP_NAMES

/** A part of the backup that the restored database lacks. */
export type Loss =
  | ({ kind: 'missing-object' } & MissingObject)
  /** Objects that were rejected only because they need another missing object. */
  | { kind: 'missing-dependents'; objects: readonly MissingObject[] }
  /**
   * A column or constraint (`part`) that a reduced table lacks. `replacement` is the SQL of a simpler column, or empty.
   */
  | { kind: 'missing-table-part'; entry: TocEntry; part: string; replacement: string; error: ServerError }
  | { kind: 'missing-locale'; locale: string; error: ServerError }

/** Something that did not go as planned in a load that has continued. `constraint` and `view` are SQL names. */
export type LoadProblem =
  | Loss
  | { kind: 'not-valid'; constraint: string; error: ServerError }
  | { kind: 'empty-view'; view: string; error: ServerError }
  | { kind: 'extension-step-failed'; extension: string; step: ExtensionStep; error: ServerError }

export const isLoss = (problem: LoadProblem): problem is Loss =>
  ['missing-object', 'missing-dependents', 'missing-table-part', 'missing-locale'].includes(problem.kind)

/** Returns true if the problem includes the rows of a table. */
export function hasLostRows(problem: LoadProblem): boolean {
  const isRows = ({ entry, table }: MissingObject) => (entry ? entry.kind === 'TABLE DATA' : table !== undefined)
  if (problem.kind === 'missing-dependents') return problem.objects.some(isRows)
  return problem.kind === 'missing-object' && isRows(problem)
}

/**
 * Returns one loss for each rejected object. Objects that only lack another rejected object are combined into one loss.
 */
export function toLosses(objects: readonly MissingObject[]): Loss[] {
  const hasRootCause = objects.some(({ error }) => !isUndefined(error))
  const { roots = [], dependents } = Object.groupBy(objects, ({ error }) =>
    hasRootCause && isUndefined(error) ? 'dependents' : 'roots',
  )
  const losses = roots.map((object): Loss => ({ ...object, kind: 'missing-object' }))
  return dependents ? [...losses, { kind: 'missing-dependents', objects: dependents }] : losses
}

/** Returns the warning for a problem. */
export const toProblemWarning = (problem: LoadProblem, point?: PointName): Warning => ({
  id: isLoss(problem) ? 'not-restored' : 'restored-differently',
  message: formatProblem(problem, point),
})

/** Describes a problem in one sentence, for a warning or an error. Without `point`, advice has no command. */
export function formatProblem(problem: LoadProblem, point?: PointName): string {
  if (problem.kind === 'missing-dependents') {
    // The server's error shows whether the dependency is another missing object, or something that this version lacks.
    const names = [...new Set(problem.objects.map((object) => `${describeObject(object)} (${object.error.message})`))]
    return `also missing, because of a missing dependency: ${formatFirstNames(names, 10)}`
  }

  const { message } = problem.error
  switch (problem.kind) {
    case 'missing-object':
      return `missing: ${describeObject(problem)}: ${message}; ${suggestFix(problem, point)}`
    case 'missing-table-part': {
      const { entry, part, replacement } = problem
      const result = replacement
        ? `the table has its rows, with the column as: ${replacement}`
        : 'the table has its rows without it'
      return `missing: the definition of ${part} in table ${entry.schema}.${entry.name}: ${message}; ${result}`
    }
    case 'missing-locale':
      return `missing: locale ${problem.locale}: ${message}; the database has the locale C, so it sorts text and changes its case differently`
    case 'not-valid':
      return `${problem.constraint} is NOT VALID, because rows of the source violate it: ${message}; correct them, then validate the constraint`
    case 'empty-view':
      return `${problem.view} is empty, because its query fails here: ${message}`
    case 'extension-step-failed':
      return `the extension ${problem.extension} may not work, because ${STEP_NAMES[problem.step]} failed: ${message}`
  }
}

function describeObject({ entry, statement, table }: MissingObject): string {
  if (entry) return describeEntry(entry)
  return statement?.split('\n')[0]?.slice(0, 100) ?? (table === undefined ? 'a part of the dump' : `rows of ${table}`)
}

function suggestFix({ statement = '', error }: MissingObject, point?: PointName): string {
  if (error.kind === 'parameter-denied')
    return `on PostgreSQL 15 or later, a superuser can allow it: grant set on parameter ${/".*"/.exec(error.message)?.[0]} to LOGIN`
  if (statement.startsWith('CREATE EXTENSION '))
    return isDenied(error)
      ? 'restore with a login that may create this extension'
      : 'install this extension where the restored server runs, then restore again'
  if (error.kind === 'missing-library') return 'install this library where the restored server runs, then restore again'
  if (error.kind === 'function-denied')
    return 'the temporary role of a restore in place may not call a revoked function that is SECURITY DEFINER or can have side effects'
  if (error.kind === 'duplicate-rows') return 'remove the duplicate rows, then create it again'
  if (error.kind === 'undefined-role') return 'create this role, then restore again'
  return `to add it by hand, get the dump as a file${point ? `: ${formatUnpackCommand(point)}` : ''}`
}

/** Returns the command that writes the files of a recovery point to a folder. The user chooses FOLDER. */
export const formatUnpackCommand = ({ source, id }: PointName): string =>
  `holdfast restore ${source} ${id} --offline --into FOLDER`
