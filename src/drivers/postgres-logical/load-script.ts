/**
 * Loads a database from an SQL script, and retries rejected statements at the end of each section.
 *
 * psql stops at each error, and a new psql process resumes after the failed statement. If psql continued by itself, it would run the rows
 * of a rejected COPY as SQL.
 */
import { createReadStream } from 'node:fs'
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import { startChain } from '../../process/chain.ts'
import { blankServerNotes } from '../postgres-common/server-notes.ts'
import { identifier } from '../postgres-common/sql.ts'
import type { Entry } from './archive-head.ts'
import { type ArchiveLoad, loadEnvironment, NO_TRIGGERS } from './load-archive.ts'
import { TROUBLE } from './refused.ts'
import { type Reload, reloadRows } from './reload-rows.ts'
import { ScriptCursor, sectionStarts } from './script-cursor.ts'
import { type Definition, makeAgain } from './second-pass.ts'

/** A byte range of the script, and the session settings to apply first. */
interface Stretch {
  settings: string[]
  start: number
  end: number
}

interface Failure {
  /** The line, relative to the range, where the statement or its rows end. */
  line: number
  error: string
}

type RunStretch = (stretch: Stretch) => Promise<Failure | undefined>

/**
 * Loads the script, and returns a warning for each object that is missing or NOT VALID.
 *
 * @throws PROCESS_FAILED if the server rejects an INSERT or a large object.
 */
export async function loadScript(load: ArchiveLoad, file: string, signal: AbortSignal): Promise<string[]> {
  const run = (stretch: Stretch) => runPsql(load, file, stretch, signal)
  const first = await run({ settings: [], start: 0, end: Infinity })
  if (!first) return []
  const cursor = new ScriptCursor(file)
  const refusals: Refusals = { definitions: [], rows: new Map(), settings: new Set() }
  const warnings: string[] = []
  try {
    await noteFailure(cursor, first, refusals)
    for (const end of [...(await sectionStarts(file)), Infinity].filter((offset) => offset >= cursor.offset)) {
      while (cursor.offset < end) {
        const failure = await run({ settings: settingsAt(cursor, refusals), start: cursor.offset, end })
        if (!failure) break
        await noteFailure(cursor, failure, refusals)
      }
      await cursor.moveUntil(() => cursor.offset >= end)
      warnings.push(...(await secondPass({ ...load, signal }, refusals, run)))
    }
    return warnings
  } finally {
    await cursor.close()
  }
}

interface Refusals {
  definitions: Definition[]
  rows: Map<Entry, Stretch>
  settings: Set<string>
}

const settingsAt = (cursor: ScriptCursor, { settings }: Refusals): string[] => cursor.settings().filter((line) => !settings.has(line))

/** Advances the cursor past the failed statement and records it for a retry. */
async function noteFailure(cursor: ScriptCursor, { line, error }: Failure, refusals: Refusals): Promise<void> {
  const last = cursor.line + line
  await cursor.moveUntil(() => cursor.line >= last)
  const { entry, start, offset: end } = cursor
  const sql = Buffer.from(cursor.statement)
  blankServerNotes(sql)
  const statement = sql.toString('utf8').trim()
  const final = () => cannotLoad(`line ${last}: ${error}`, false)
  if (!cursor.isBetweenStatements) throw final()
  if (entry && /^COPY [^(]*\..* FROM stdin;$/s.test(statement.replace(/"[^"]*"/g, 'name')))
    refusals.rows.set({ ...entry, copy: statement }, { start, end, settings: settingsAt(cursor, refusals) })
  else if (NEEDLESS.test(statement)) refusals.settings.add(statement)
  else if (/^(?:COPY|INSERT) /i.test(statement) || entry?.kind === 'BLOBS') throw final()
  else refusals.definitions.push({ error, statement, entry })
}

/** Retries the statements that were rejected since the previous call. */
async function secondPass(place: Omit<Reload, 'load'>, { definitions, rows }: Refusals, run: RunStretch): Promise<string[]> {
  const load = async (entry: Entry) => {
    const { settings, ...bytes } = rows.get(entry) as Stretch
    const asOwner = `reset session authorization; reset search_path; set role ${entry.owner === '' ? 'none' : identifier(entry.owner)};`
    return (await run({ ...bytes, settings: [...settings, asOwner] }))?.error
  }
  const warnings = [...(await reloadRows({ ...place, load }, [...rows.keys()])), ...(await makeAgain(place, definitions.splice(0)))]
  rows.clear()
  return warnings
}

/**
 * Failures to ignore: a setting from another version, a statement that only set `pg_attver`, and creation of the `public` schema, which
 * always exists.
 */
const NEEDLESS = /^(?:SET \w+ = .*|CREATE SCHEMA public;|)$/
/** psql's exit code for an error in a script. */
const STOPPED = 3
const FAILED = /^psql:<stdin>:(?<line>\d+): ERROR: +(?<error>.*)$/gm

async function runPsql(load: ArchiveLoad, file: string, { settings, start, end }: Stretch, signal: AbortSignal) {
  const first = join(load.dir, 'settings')
  await writeFile(first, `${settings.join('\n')}\n`)
  const args = ['-Xqw', '--set=ON_ERROR_STOP=1', '--set=VERBOSITY=terse', '--output=/dev/null', `--file=${first}`, '--file=-']
  const env = { ...loadEnvironment(load, NO_TRIGGERS), LC_ALL: 'C' }
  const psql = { program: join(load.config.binDir, 'psql'), args, env }
  const stdin = createReadStream(file, { start, end: end - 1, highWaterMark: 1024 * 1024 })
  const chain = startChain([psql], { stdin, signal })
  chain.stdout.resume()
  try {
    await chain.done
    return undefined
  } catch (error) {
    const [end] = chain.ended()
    if (signal.aborted || end?.exitCode !== STOPPED) throw error
    return failureIn(end.stderr)
  } finally {
    stdin.destroy()
  }
}

function failureIn(stderr: string): Failure {
  const [first, other] = stderr.matchAll(FAILED)
  // An earlier warning may quote a row that looks like an error message, so accept only an unambiguous match.
  const certain = first?.index === 0 || !other ? first : undefined
  const { line, error = stderr.trim().slice(-2000) } = certain?.groups ?? {}
  if (line === undefined || TROUBLE.test(error)) throw cannotLoad(error, TROUBLE.test(error))
  return { line: Number(line), error: error.replace(/ at character \d+$/, '') }
}

const cannotLoad = (why: string, retryable: boolean): HoldfastError =>
  new HoldfastError('PROCESS_FAILED', `psql could not restore the whole dump: ${why}`, { object: 'psql', retryable })
