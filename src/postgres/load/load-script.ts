/**
 * Loads a database from an SQL script, and retries rejected statements at the end of each section.
 *
 * psql stops at each error, and a new psql process resumes after the failed statement. If psql continued by itself, it
 * would run the rows of a rejected COPY as SQL.
 */
import { randomBytes } from 'node:crypto'
import { createReadStream } from 'node:fs'
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, type HoldfastError } from '../../core/errors.ts'
import type { TocEntry } from '../backup/dump-toc.ts'
import { blankAttverOptions, quoteIdentifier } from '../sql/quote.ts'
import { startChain } from '../../util/process/pipeline.ts'
import { findSectionOffsets, ScriptCursor } from '../dump/parse-sql-script.ts'
import { hasBeforeLoadStep, runExtensionSteps } from './extension-steps.ts'
import { rethrowOutOfMemory } from './index-memory.ts'
import { loadEnvironment, type LoadJob, sandboxLoader } from './load-job.ts'
import { type LoadProblem, type MissingObject, toLosses } from './load-problems.ts'
import { hideRowValues, parseServerError, type ServerError } from './server-errors.ts'
import { type RejectedDefinition, reloadRows, retryDefinitions } from './retry-failed.ts'
import { replaceTokens } from '../../core/sql-lexer.ts'

/** A byte range of the script, and the session settings to apply first. */
interface ScriptRange {
  settings: string[]
  start: number
  end: number
}

interface ScriptFailure {
  /**
   * The line number that psql reported: the last line of the failed statement or of its COPY data. Relative to where
   * psql started reading.
   */
  line: number
  error: ServerError
}

/**
 * Runs an SQL dump with psql. Returns a problem for each database object that could not be restored or was restored as
 * NOT VALID.
 *
 * @throws PROCESS_FAILED if the server rejects an INSERT or a large object.
 */
export async function loadScript(load: LoadJob, file: string): Promise<LoadProblem[]> {
  const mustPause = hasBeforeLoadStep(load.manifest)
  const first = mustPause ? undefined : await runPsql(load, file, { settings: [], start: 0, end: Infinity })
  if (!first && !mustPause) return []
  const cursor = new ScriptCursor(file)
  const rejected: RejectedStatements = { definitions: [], rows: new Map(), settings: new Set() }
  const problems: LoadProblem[] = []
  try {
    if (first) await recordFailure(cursor, first, rejected)
    for (const [section, end] of [...(await findSectionOffsets(file)), Infinity].entries()) {
      if (end < cursor.offset) continue
      while (cursor.offset < end) {
        const failure = await runPsql(load, file, {
          settings: acceptedSettings(cursor, rejected),
          start: cursor.offset,
          end,
        })
        if (!failure) break
        await recordFailure(cursor, failure, rejected)
      }
      await cursor.moveUntil(() => cursor.offset >= end)
      const { notValid, missing } = await retryRejected(load, file, rejected)
      // A definition may need rows, so the rejected definitions of the first section are kept for another retry.
      problems.push(...notValid, ...(section === 0 ? await runExtensionSteps(load, 'beforeLoad') : missing))
      if (section > 0) Object.assign(rejected, { definitions: [], rows: new Map() })
    }
    return problems
  } finally {
    await cursor.close()
  }
}

interface RejectedStatements {
  definitions: RejectedDefinition[]
  rows: Map<TocEntry, ScriptRange>
  settings: Set<string>
}

const acceptedSettings = (cursor: ScriptCursor, { settings }: RejectedStatements): string[] =>
  cursor.settings().filter((line) => !settings.has(line))

/** Advances the cursor past the failed statement and records it for a retry. */
async function recordFailure(
  cursor: ScriptCursor,
  { line, error }: ScriptFailure,
  rejected: RejectedStatements,
): Promise<void> {
  const last = cursor.line + line
  await cursor.moveUntil(() => cursor.line >= last)
  const { entry, start, offset: end } = cursor
  const sql = Buffer.from(cursor.statement)
  blankAttverOptions(sql)
  const statement = sql.toString('utf8').trim()
  const fatalError = () => scriptLoadError(`line ${last}: ${error.message}`, error.kind === 'out-of-memory')
  if (!cursor.isBetweenStatements) throw fatalError()
  if (entry && /^COPY [^(]*\..* FROM stdin;$/s.test(replaceTokens(statement, 'quoted', () => 'name')))
    rejected.rows.set({ ...entry, copy: statement }, { start, end, settings: acceptedSettings(cursor, rejected) })
  else if (IGNORABLE_STATEMENT.test(statement)) rejected.settings.add(statement)
  else if (/^(?:COPY|INSERT) /i.test(statement) || entry?.kind === 'BLOBS') throw fatalError()
  else rejected.definitions.push({ error, statement, entry })
}

/**
 * Retries the rejected statements until a round makes no progress, because rows and definitions may need each other.
 * Removes the successful statements from `rejected`. Returns the problems for NOT VALID constraints, and for the
 * statements that remain.
 */
async function retryRejected(load: LoadJob, file: string, rejected: RejectedStatements) {
  const { rows } = rejected
  const loadRows = async (entry: TocEntry) => {
    const { settings, ...bytes } = rows.get(entry) as ScriptRange
    const asOwner = `reset session authorization; reset search_path; set role ${entry.owner === '' || load.login ? 'none' : quoteIdentifier(entry.owner)};`
    const failure = await runPsql(load, file, { ...bytes, settings: [...settings, asOwner] })
    rethrowOutOfMemory(failure?.error)
    return failure && hideRowValues(failure.error)
  }
  rejected.definitions = rejected.definitions.filter(({ entry }) => !entry || !load.shouldSkip?.(entry))
  const notValid: LoadProblem[] = []
  let missingRows: readonly MissingObject[] = []
  const keepRows = (remaining: readonly MissingObject[]) => {
    missingRows = remaining
    const failed = new Set(remaining.map(({ entry }) => entry))
    for (const entry of rows.keys()) if (!failed.has(entry)) rows.delete(entry)
    return []
  }
  const keepDefinitions = (remaining: readonly RejectedDefinition[]) => {
    rejected.definitions = [...remaining]
    return []
  }
  for (let before = Infinity; rows.size + rejected.definitions.length < before; ) {
    before = rows.size + rejected.definitions.length
    notValid.push(...(await reloadRows(load, [...rows.keys()], loadRows, keepRows)))
    notValid.push(...(await retryDefinitions(load, rejected.definitions, keepDefinitions)))
  }
  return { notValid, missing: [...toLosses(rejected.definitions), ...toLosses(missingRows)] }
}

/**
 * Matches the statements whose failure can be ignored: a SET of a parameter that this server version lacks, and CREATE
 * SCHEMA for the existing `public` schema. Also matches an empty statement, which results from removing the unsupported
 * column option `pg_attver` from the dump.
 */
const IGNORABLE_STATEMENT = /^(?:SET \w+ = .*|CREATE SCHEMA public;|)$/
/** psql's exit code for an error in a script. */
const EXIT_SCRIPT_ERROR = 3
const PSQL_ERROR = /^psql:<stdin>:(?<line>\d+): ERROR: +(?<message>.*)$/gm

async function runPsql(load: LoadJob, file: string, { settings, start, end }: ScriptRange) {
  const { signal } = load
  const first = join(load.dir, 'settings')
  // psql runs outside of the sandbox if it loads into a live server, so it must reject the meta-commands of an imported
  // script.
  const restrict = load.login?.isImported ? `\\restrict ${randomBytes(32).toString('hex')}\n` : ''
  await writeFile(first, `${restrict}${settings.join('\n')}\n`)
  const args = [
    '-Xqw',
    '--set=ON_ERROR_STOP=1',
    '--set=VERBOSITY=terse',
    '--output=/dev/null',
    `--file=${first}`,
    '--file=-',
  ]
  const psql = await sandboxLoader(load, {
    program: join(load.binDir, 'psql'),
    args,
    env: await loadEnvironment(load, { withoutTriggers: true }),
  })
  const stdin = createReadStream(file, { start, end: end - 1, highWaterMark: 1024 * 1024 })
  const chain = startChain([psql], { stdin, signal })
  chain.stdout.resume()
  try {
    await chain.done
    return undefined
  } catch (error) {
    const [end] = chain.ended()
    if (signal.aborted || end?.exitCode !== EXIT_SCRIPT_ERROR) throw error
    return parseFailure(end.stderr)
  } finally {
    stdin.destroy()
  }
}

function parseFailure(stderr: string): ScriptFailure {
  const [first, other] = stderr.matchAll(PSQL_ERROR)
  // An earlier warning may quote a row that looks like an error message, so accept only an unambiguous match.
  const match = first?.index === 0 || !other ? first : undefined
  const { line, message = stderr.trim().slice(-2000) } = match?.groups ?? {}
  const error = parseServerError(message.replace(/ at character \d+$/, ''))
  if (line === undefined || error.kind === 'transient') throw scriptLoadError(message, error.kind === 'transient')
  return { line: Number(line), error }
}

const scriptLoadError = (reason: string, retryable: boolean): HoldfastError =>
  errors.processFailed(`psql could not restore the whole dump: ${reason}`, { object: 'psql', retryable })
