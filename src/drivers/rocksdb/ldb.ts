/**
 * Runs `ldb`, the RocksDB command-line tool, and parses its output. The output is checked too, because the exit code alone is unreliable.
 */
import { errors, type HoldfastError } from '../../core/errors.ts'
import { startChain } from '../../process/chain.ts'
import { type RunResult, run } from '../../process/run.ts'

export interface LdbTarget {
  program: string
  /** The folder of the database. */
  db: string
  signal?: AbortSignal
}

/** Runs `ldb`. Exit code 1 does not throw, because `ldb` uses it for all kinds of outcomes. The caller must interpret it. */
export function runLdb({ program, db, signal }: LdbTarget, args: readonly string[]): Promise<RunResult> {
  return run({ program, args: [`--db=${db}`, ...args] }, { accept: [0, 1], ...(signal && { signal }) })
}

/** Returns the RocksDB version that `ldb` was built with, such as `7.8.3`. */
export async function getLdbVersion({ program, signal }: Omit<LdbTarget, 'db'>): Promise<string> {
  const { stdout, stderr } = await run({ program, args: ['--version'] }, { ...(signal && { signal }) })
  const found = /(\d+\.\d+(?:\.\d+)*)/.exec(stdout + stderr)?.[1]
  if (found) return found
  throw errors.versionUnfit(`Cannot read the version of ${program}: it printed ${stdout.trim()}`, { object: program })
}

export async function listColumnFamilies(target: LdbTarget): Promise<string[]> {
  const result = await runLdb(target, ['list_column_families'])
  const names = /^\{(.*)\}$/m.exec(result.stdout)?.[1]
  if (result.exitCode === 0 && names !== undefined) return names.split(', ')
  throw openFailedError(target, result)
}

/**
 * Returns RocksDB's estimate of the key count, which is affected by overwritten and deleted keys. The same files always give the same
 * estimate.
 */
export const estimateKeyCount = (target: LdbTarget, columnFamily: string): Promise<number> =>
  readNumericProperty(target, columnFamily, 'estimate-num-keys')

/** Reads the property `rocksdb.<name>` in read-only mode. Throws INTEGRITY if `ldb` cannot open the database. */
export async function readNumericProperty(target: LdbTarget, columnFamily: string, name: string): Promise<number> {
  const result = await runLdb(target, [`--column_family=${columnFamily}`, 'get_property', `rocksdb.${name}`])
  const found = /: (\d+)\s*$/.exec(result.stdout)?.[1]
  if (result.exitCode === 0 && found !== undefined) return Number(found)
  throw openFailedError(target, result)
}

/**
 * Scans all keys, which reads every block and blob. This is the only `ldb` command whose exit code reveals a flipped bit. Standard error is
 * also checked for reports of corruption.
 */
export async function scanAllKeys(target: LdbTarget, columnFamily: string): Promise<{ keys: number; problem?: string }> {
  // Print keys in hexadecimal, because lines are counted and a key may contain newlines.
  const args = [`--db=${target.db}`, `--column_family=${columnFamily}`, '--key_hex', 'scan', '--no_value']
  const chain = startChain([{ program: target.program, args }], { accept: [0, 1], ...(target.signal && { signal: target.signal }) })
  let keys = 0
  for await (const chunk of chain.stdout as AsyncIterable<Buffer>)
    for (let at = chunk.indexOf(10); at >= 0; at = chunk.indexOf(10, at + 1)) keys += 1
  await chain.done
  const [end] = chain.ended()
  const stderr = end?.stderr ?? ''
  const isIntact = end?.exitCode === 0 && !/corrupt/i.test(stderr)
  return { keys, ...(!isIntact && { problem: summarizeOutput({ stdout: '', stderr }) }) }
}

/** Returns the value in hexadecimal, or undefined if the key does not exist. */
export async function getValueHex(target: LdbTarget, columnFamily: string, keyHex: string): Promise<string | undefined> {
  const result = await runLdb(target, [`--column_family=${columnFamily}`, '--hex', 'get', `0x${keyHex}`])
  if (result.exitCode === 0) return result.stdout.trim().replace(/^0x/i, '').toLowerCase()
  if (/NotFound/.test(result.stderr)) return undefined
  throw openFailedError(target, result)
}

export const CUSTOM_COMPARATOR_HINT =
  "if the store has its own comparator or merge operator, set openCheck and checkpoint.command to the store's own commands"

export function openFailedError({ db }: Pick<LdbTarget, 'db'>, result: Pick<RunResult, 'stdout' | 'stderr'>): HoldfastError {
  const said = summarizeOutput(result)
  return errors.integrity(`Failed to open backup database at ${db}: ${said}`, {
    object: db,
    next: CUSTOM_COMPARATOR_HINT,
    details: { said },
  })
}

/** Returns the last three lines of output as one line, preferring standard error. */
export function summarizeOutput({ stdout, stderr }: Pick<RunResult, 'stdout' | 'stderr'>): string {
  return (stderr.trim() || stdout.trim() || 'it printed nothing').split('\n').slice(-3).join(' | ').slice(0, 600)
}
