/**
 * Fills a database from an SQL script. psql stops at each error, and a new one goes on after it: one that went on by itself would
 * run the rows of a refused COPY as SQL. What was refused gets the same second pass as in an archive.
 */
import { createReadStream } from 'node:fs'
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import { startChain } from '../../process/chain.ts'
import { blankServerNotes } from '../postgres-common/server-notes.ts'
import { NO_EVENT_TRIGGERS } from '../postgres-common/session.ts'
import { identifier } from '../postgres-common/sql.ts'
import type { Entry } from './archive-head.ts'
import { type ArchiveLoad, loadEnvironment } from './load-archive.ts'
import { type Refused, TROUBLE } from './refused.ts'
import { reloadRows } from './reload-rows.ts'
import { ScriptCursor } from './script-cursor.ts'
import { makeAgain } from './second-pass.ts'
import { fillViews } from './views.ts'

/** Bytes of the script, and the lines to run before them. */
interface Stretch {
  settings: string[]
  start: number
  end?: number
}

interface Failure {
  /** In the stretch, where the statement or its rows end. */
  line: number
  error: string
  statement: string
}

type RunStretch = (stretch: Stretch) => Promise<Failure | undefined>

/** Gives a warning for each object that is not as it was. Throws PROCESS_FAILED if an INSERT or a large object is refused. */
export async function loadScript(load: ArchiveLoad, file: string, signal: AbortSignal): Promise<string[]> {
  const run: RunStretch = (stretch) => runPsql(load, file, stretch, signal)
  const cursor = new ScriptCursor(file)
  const { definitions, tables } = await firstPass(cursor, run).finally(cursor.close)
  const loadRows = async (entry: Entry) => {
    const { settings, ...bytes } = (tables.find((table) => table.entry === entry) as RefusedRows).stretch
    const role = entry.owner === '' ? 'none' : identifier(entry.owner)
    const asOwner = `reset session authorization; ${NO_EVENT_TRIGGERS}; reset search_path; set role ${role};`
    return (await run({ ...bytes, settings: [...settings, asOwner] }))?.error
  }
  const make = (chosen: RefusedEntry[], others: Refused[] = []) =>
    makeAgain(load, { entries: chosen.flatMap(({ entry }) => entry ?? []) }, [...chosen, ...others])
  const { before = [], after = [] } = Object.groupBy(definitions, ({ followsRows }) => (followsRows ? 'after' : 'before'))
  return [
    ...(await make(before)),
    ...(await reloadRows({ ...load, entries: tables.map(({ entry }) => entry), load: loadRows, signal }, tables)),
    ...(await make(after, tables)),
    // The script has filled them from tables that were still empty.
    ...(await fillViews(load, tables.length > 0 ? cursor.refreshes : [])),
  ]
}

type RefusedEntry = Refused & { entry: Entry | undefined; followsRows: boolean }
type RefusedRows = Refused & { entry: Entry; stretch: Stretch }

async function firstPass(cursor: ScriptCursor, run: RunStretch): Promise<{ definitions: RefusedEntry[]; tables: RefusedRows[] }> {
  const definitions: RefusedEntry[] = []
  const tables: RefusedRows[] = []
  const skipped = new Set<string>()
  const settings = () => cursor.settings().filter((line) => !skipped.has(line))
  for (;;) {
    const failure = await run({ settings: settings(), start: cursor.offset })
    if (!failure) break
    await cursor.moveTo(cursor.line + failure.line)
    const { entry, rows } = cursor
    const { error, statement } = failure
    if (entry && rows?.end === cursor.offset) tables.push({ entry, error, table: entry.name, stretch: { ...rows, settings: settings() } })
    else if (NEEDLESS.test(statement)) skipped.add(statement)
    else if (/^(?:COPY|INSERT) /i.test(statement) || entry?.kind === 'BLOBS') throw cannotLoad(`line ${cursor.line}: ${error}`, false)
    else definitions.push({ error, statement, entry: entry && { ...entry, sql: statement }, followsRows: tables.length > 0 })
  }
  if (tables.length > 0) await cursor.moveTo(Infinity)
  return { definitions, tables }
}

/** A setting of another version, nothing but a note of the server, or the schema that each new database has. */
const NEEDLESS = /^(?:SET \w+ = .*|CREATE SCHEMA public;|)$/
/** psql's exit code for an error in a script. */
const STOPPED = 3
const FAILED = /^psql:<stdin>:(?<line>\d+): ERROR: +(?<error>.*)$[\s\S]*?^psql:<stdin>:\k<line>: STATEMENT: +(?<statement>[\s\S]*)/m

async function runPsql(load: ArchiveLoad, file: string, { settings, start, end = Infinity }: Stretch, signal: AbortSignal) {
  const first = join(load.dir, 'settings')
  await writeFile(first, `${settings.join('\n')}\n`)
  const args = [
    '-X',
    '-q',
    '-w',
    '--echo-errors',
    '-v',
    'ON_ERROR_STOP=1',
    '-v',
    'VERBOSITY=terse',
    '-o',
    '/dev/null',
    '-f',
    first,
    '-f',
    '-',
  ]
  const psql = { program: join(load.config.binDir, 'psql'), args, env: { ...loadEnvironment(load.connection, load.database), LC_ALL: 'C' } }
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
  const { line, error = stderr.trim().slice(-2000), statement = '' } = FAILED.exec(stderr)?.groups ?? {}
  if (line === undefined || TROUBLE.test(error)) throw cannotLoad(error, TROUBLE.test(error))
  const sql = Buffer.from(statement)
  blankServerNotes(sql)
  return { line: Number(line), error: error.replace(/ at character \d+$/, ''), statement: sql.toString('utf8').trim() }
}

const cannotLoad = (why: string, retryable: boolean): HoldfastError =>
  new HoldfastError('PROCESS_FAILED', `psql could not restore the whole dump: ${why}`, { object: 'psql', retryable })
