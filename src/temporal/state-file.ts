/** Checks and prepares the SQLite file in which the embedded Temporal server keeps its state. */
import { rename, rm, writeFile } from 'node:fs/promises'
import { errors } from '../core/errors.ts'
import { quoteShellArg } from '../core/shell.ts'
import { requireFreeSpace } from '../util/filesystem/free-space.ts'
import { ifMissing, pathExists } from '../util/filesystem/missing-files.ts'
import { run } from '../util/process/run.ts'

const SUFFIXES = ['', '-wal', '-shm']

/**
 * The result codes of SQLite that mean damage: SQLITE_CORRUPT and SQLITE_NOTADB. See https://sqlite.org/rescode.html.
 */
const DAMAGE_CODES = [11, 26]

/**
 * Returns the path of a file that exists while Temporal creates its schema. Temporal cannot start on a partly created
 * schema.
 */
const incompleteMarker = (file: string): string => `${file}.incomplete`

/**
 * Checks an existing state file, or prepares the creation of a new one. Moves a damaged file to `<file>.damaged`, which
 * replaces an earlier damaged file.
 *
 * @returns The description of the damage and of the move, if the file was moved.
 * @throws SPACE_SHORT if the check failed on a full disk.
 * @throws TEMPORAL_UNREACHABLE if the check failed without finding damage, as for a locked file or an I/O error.
 */
export async function prepareStateFile(file: string): Promise<string | undefined> {
  const exists = (await pathExists(file)) && !(await pathExists(incompleteMarker(file)))
  const damage = exists ? await findDamage(file) : undefined
  if (exists && damage === undefined) return undefined

  const moved = `${file}.damaged`
  if (exists)
    for (const suffix of SUFFIXES) {
      await rm(moved + suffix, { force: true })
      await rename(file + suffix, moved + suffix).catch(ifMissing(undefined))
    }

  await writeFile(incompleteMarker(file), '')
  for (const suffix of SUFFIXES) await rm(file + suffix, { force: true })
  return damage && `was damaged (${damage}), and was moved to ${moved}`
}

/** Records that Temporal has created its schema in the file. */
export const markStateFileComplete = (file: string): Promise<void> => rm(incompleteMarker(file), { force: true })

/** Returns the advice for starting Temporal without its state. */
export const describeReset = (file: string): string =>
  `start again after mv ${quoteShellArg(file)} ${quoteShellArg(`${file}.old`)}. This loses the history of runs, but no backups`

/** Prints SQLite's verdict, and the result code of a failed statement, as JSON. */
const QUICK_CHECK = `
  try {
    const database = new (require('node:sqlite').DatabaseSync)(process.argv[1])
    database.prepare('select 1 from namespaces').get()
    console.log(JSON.stringify({ verdict: database.prepare('pragma quick_check(1)').get().quick_check }))
  } catch (error) {
    console.log(JSON.stringify({ verdict: error.message, code: error.errcode ?? -1 }))
  }`

/**
 * Temporal starts on a partly corrupt file, and then fails only the affected workflows and schedules. The check runs in
 * a child process, because `node:sqlite` blocks and prints a warning that it is experimental.
 */
async function findDamage(file: string): Promise<string | undefined> {
  const { stdout } = await run({ program: process.execPath, args: ['--eval', QUICK_CHECK, file] })
  const { verdict, code }: { verdict: string; code?: number } = JSON.parse(stdout)
  if (verdict === 'ok') return undefined
  const finding = verdict.trim().split('\n').at(-1)

  // SQLite cannot open an intact file on a full disk.
  await requireFreeSpace(file, 1e6, 'start Temporal')

  // The check reports a page that it cannot read as a finding, with the result code in its text. An emptied file has no
  // tables.
  const resultCode = code ?? Number(/error code=(\d+)/.exec(verdict)?.[1] ?? DAMAGE_CODES[0])
  if (DAMAGE_CODES.includes(resultCode & 0xff) || verdict.startsWith('no such table')) return finding
  throw errors.temporalUnreachable(`Cannot check Temporal's state file ${file}: ${finding}`, {
    object: file,
    next: `check its disk and its permissions, and that no other program has it open. If that does not help, ${describeReset(file)}`,
  })
}
