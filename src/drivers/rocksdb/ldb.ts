/**
 * Runs `ldb`, the RocksDB command-line tool, and parses its output. Failures are detected from both the output and the
 * exit code, because the exit code alone is unreliable.
 */
import { errors, type HoldfastError } from '../../core/errors.ts'
import { startChain } from '../../util/process/pipeline.ts'
import { type RunResult, run } from '../../util/process/run.ts'
import { sandboxedReader } from '../../util/process/sandbox.ts'
import type { RocksdbJob } from './config.ts'

/**
 * Runs `ldb` on the directory `db`. Exit code 1 does not throw, because `ldb` uses it for many outcomes. The caller
 * must interpret it.
 */
export async function runLdb(job: RocksdbJob, db: string, args: readonly string[]): Promise<RunResult> {
  return run(await buildLdbCommand(job, db, args), { accept: [0, 1], signal: job.signal })
}

/** A job that has a manifest opens a restored store, so its `ldb` runs in the sandbox. */
function buildLdbCommand(job: RocksdbJob, db: string, args: readonly string[]) {
  const command = { program: job.config.programs.ldb, args: [`--db=${db}`, ...args] }
  return 'manifest' in job ? sandboxedReader(command, db) : command
}

/** Returns the RocksDB version that `ldb` was built with, such as `7.8.3`. */
export async function getLdbVersion({ config, signal }: RocksdbJob): Promise<string> {
  const program = config.programs.ldb
  const { stdout, stderr } = await run({ program, args: ['--version'] }, { signal })
  const found = /(\d+\.\d+(?:\.\d+)*)/.exec(stdout + stderr)?.[1]
  if (found) return found
  throw errors.versionUnfit(`Cannot read the version of ${program}: it printed ${stdout.trim()}`, { object: program })
}

export async function listColumnFamilies(job: RocksdbJob, db: string): Promise<string[]> {
  const result = await runLdb(job, db, ['list_column_families'])
  const names = /^\{(.*)\}$/m.exec(result.stdout)?.[1]
  if (result.exitCode === 0 && names !== undefined) return names.split(', ')
  throw openFailedError(db, result)
}

/**
 * Returns RocksDB's estimate of the key count, which is affected by overwritten and deleted keys. The same files always
 * give the same estimate.
 */
export const estimateKeyCount = (job: RocksdbJob, db: string, columnFamily: string): Promise<number> =>
  readNumericProperty(job, db, columnFamily, 'estimate-num-keys')

/** Reads the property `rocksdb.<name>` in read-only mode. Throws INTEGRITY if `ldb` cannot open the database. */
export async function readNumericProperty(
  job: RocksdbJob,
  db: string,
  columnFamily: string,
  name: string,
): Promise<number> {
  const result = await runLdb(job, db, [`--column_family=${columnFamily}`, 'get_property', `rocksdb.${name}`])
  const found = /: (\d+)\s*$/.exec(result.stdout)?.[1]
  if (result.exitCode === 0 && found !== undefined) return Number(found)
  throw openFailedError(db, result)
}

/**
 * Checks a column family for corruption by reading all its keys with `ldb scan`, the only `ldb` command that fails on a
 * corrupt block. Returns the number of keys, and a `problem` if the scan fails or reports corruption.
 */
export async function scanAllKeys(
  job: RocksdbJob,
  db: string,
  columnFamily: string,
): Promise<{ keys: number; problem?: string }> {
  // Print keys in hexadecimal, because lines are counted and a key may contain newlines.
  const args = [`--column_family=${columnFamily}`, '--key_hex', 'scan', '--no_value']
  const chain = startChain([await buildLdbCommand(job, db, args)], { accept: [0, 1], signal: job.signal })
  let keys = 0
  for await (const chunk of chain.stdout as AsyncIterable<Buffer>)
    for (let at = chunk.indexOf(10); at >= 0; at = chunk.indexOf(10, at + 1)) keys += 1
  await chain.done
  const [end] = chain.ended()
  const stderr = end?.stderr ?? ''
  const isIntact = end?.exitCode === 0 && !/corrupt/i.test(stderr)
  return { keys, problem: isIntact ? undefined : summarizeOutput({ stdout: '', stderr }) }
}

/** Reads the value of a key with `ldb` and returns it in hexadecimal. Returns undefined if the key does not exist. */
export async function getValueHex(
  job: RocksdbJob,
  db: string,
  columnFamily: string,
  keyHex: string,
): Promise<string | undefined> {
  const result = await runLdb(job, db, [`--column_family=${columnFamily}`, '--hex', 'get', `0x${keyHex}`])
  if (result.exitCode === 0) return result.stdout.trim().replace(/^0x/i, '').toLowerCase()
  if (/NotFound/.test(result.stderr)) return undefined
  throw openFailedError(db, result)
}

export const CUSTOM_COMPARATOR_HINT =
  "if the store has its own comparator or merge operator, set openCheck and checkpoint.command to the store's own commands"

function openFailedError(db: string, result: RunResult): HoldfastError {
  const output = summarizeOutput(result)
  return errors.integrity(`Failed to open backup database at ${db}: ${output}`, {
    object: db,
    next: CUSTOM_COMPARATOR_HINT,
    details: { output },
  })
}

/** Returns the last three lines of output as one line, preferring standard error. */
export function summarizeOutput({ stdout, stderr }: Pick<RunResult, 'stdout' | 'stderr'>): string {
  return (stderr.trim() || stdout.trim() || 'it printed nothing').split('\n').slice(-3).join(' | ').slice(0, 600)
}
