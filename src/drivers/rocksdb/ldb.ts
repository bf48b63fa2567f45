/**
 * Runs `ldb`, the RocksDB command-line tool, and parses its output. The output is checked too, because the exit code alone is unreliable.
 */
import { HoldfastError } from '../../core/errors.ts'
import { startChain } from '../../process/chain.ts'
import { type RunResult, run } from '../../process/run.ts'

export interface Ldb {
  program: string
  /** The folder of the database. */
  db: string
  signal?: AbortSignal
}

/** Runs `ldb`. Exit code 1 does not throw, because `ldb` uses it for all kinds of outcomes. The caller must interpret it. */
export function ldb({ program, db, signal }: Ldb, args: readonly string[]): Promise<RunResult> {
  return run({ program, args: [`--db=${db}`, ...args] }, { accept: [0, 1], ...(signal && { signal }) })
}

/** Returns the RocksDB version that `ldb` was built with, such as `7.8.3`. */
export async function ldbVersion({ program, signal }: Omit<Ldb, 'db'>): Promise<string> {
  const { stdout, stderr } = await run({ program, args: ['--version'] }, { ...(signal && { signal }) })
  const found = /(\d+\.\d+(?:\.\d+)*)/.exec(stdout + stderr)?.[1]
  if (found) return found
  throw new HoldfastError('VERSION_UNFIT', `Cannot read the version of ${program}: it printed ${stdout.trim()}`, { object: program })
}

export async function columnFamiliesOf(on: Ldb): Promise<string[]> {
  const answer = await ldb(on, ['list_column_families'])
  const names = /^\{(.*)\}$/m.exec(answer.stdout)?.[1]
  if (answer.exitCode === 0 && names !== undefined) return names.split(', ')
  throw notOpened(on, answer)
}

/**
 * Returns RocksDB's estimate of the key count, which is affected by overwritten and deleted keys. The same files always give the same
 * estimate.
 */
export const estimatedKeys = (on: Ldb, columnFamily: string): Promise<number> => numericProperty(on, columnFamily, 'estimate-num-keys')

/** Reads the property `rocksdb.<name>` in read-only mode. Throws INTEGRITY if `ldb` cannot open the database. */
export async function numericProperty(on: Ldb, columnFamily: string, name: string): Promise<number> {
  const answer = await ldb(on, [`--column_family=${columnFamily}`, 'get_property', `rocksdb.${name}`])
  const found = /: (\d+)\s*$/.exec(answer.stdout)?.[1]
  if (answer.exitCode === 0 && found !== undefined) return Number(found)
  throw notOpened(on, answer)
}

/**
 * Scans all keys, which reads every block and blob. This is the only `ldb` command whose exit code reveals a flipped bit. Standard error is
 * also checked for reports of corruption.
 */
export async function readAll(on: Ldb, columnFamily: string): Promise<{ keys: number; problem?: string }> {
  // Print keys in hexadecimal, because lines are counted and a key may contain newlines.
  const args = [`--db=${on.db}`, `--column_family=${columnFamily}`, '--key_hex', 'scan', '--no_value']
  const chain = startChain([{ program: on.program, args }], { accept: [0, 1], ...(on.signal && { signal: on.signal }) })
  let keys = 0
  for await (const chunk of chain.stdout as AsyncIterable<Buffer>)
    for (let at = chunk.indexOf(10); at >= 0; at = chunk.indexOf(10, at + 1)) keys += 1
  await chain.done
  const [end] = chain.ended()
  const stderr = end?.stderr ?? ''
  const sound = end?.exitCode === 0 && !/corrupt/i.test(stderr)
  return { keys, ...(!sound && { problem: saidBy({ stdout: '', stderr }) }) }
}

/** Returns the value in hexadecimal, or undefined if the key does not exist. */
export async function valueUnder(on: Ldb, columnFamily: string, keyHex: string): Promise<string | undefined> {
  const answer = await ldb(on, [`--column_family=${columnFamily}`, '--hex', 'get', `0x${keyHex}`])
  if (answer.exitCode === 0) return answer.stdout.trim().replace(/^0x/i, '').toLowerCase()
  if (/NotFound/.test(answer.stderr)) return undefined
  throw notOpened(on, answer)
}

export const OWN_PROGRAM =
  "if the store has its own comparator or merge operator, set openCheck and checkpoint.command to the store's own commands"

export function notOpened({ db }: Pick<Ldb, 'db'>, answer: Pick<RunResult, 'stdout' | 'stderr'>): HoldfastError {
  const said = saidBy(answer)
  return new HoldfastError('INTEGRITY', `Failed to open backup database at ${db}: ${said}`, {
    object: db,
    next: OWN_PROGRAM,
    details: { said },
  })
}

/** Returns the last three lines of output as one line, preferring standard error. */
export function saidBy({ stdout, stderr }: Pick<RunResult, 'stdout' | 'stderr'>): string {
  return (stderr.trim() || stdout.trim() || 'it printed nothing').split('\n').slice(-3).join(' | ').slice(0, 600)
}
