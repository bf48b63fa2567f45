/** Verifies a restored RocksDB store: its files match the manifest, it opens, and all keys can be read. */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { messageOf } from '../../core/errors.ts'
import type { Manifest, VerificationCheck } from '../../core/records/schemas.ts'
import { describeCommand } from '../../util/process/command.ts'
import { runAllOrStop } from '../../util/concurrency/parallel.ts'
import { run } from '../../util/process/run.ts'
import type { UserDefinedCheck, VerifyJob } from '../../driver-kit/job.ts'
import { describeCorruption, equalCheck, rethrowWorkerError } from '../../driver-kit/checks.ts'
import { digestOfFile } from '../../util/filesystem/digest.ts'
import type { RocksdbJob, RocksdbSourceConfig } from './config.ts'
import { estimateKeyCount, getValueHex, listColumnFamilies, scanAllKeys } from './ldb.ts'
import {
  cloneStoreFiles,
  computeDirectoryDigest,
  listStoreFiles,
  missingDirectoryError,
  type RocksdbFile,
  statIfExists,
} from './store-directory.ts'

type StoreCheckJob = Omit<VerifyJob<RocksdbSourceConfig>, 'dir' | 'instance' | 'checks'>

/** Maximum number of differing files that a check result lists. */
const MAX_LISTED_FILES = 20
const CHECK_TIMEOUT_MS = 3_600_000

export async function verify(job: VerifyJob<RocksdbSourceConfig>): Promise<VerificationCheck[]> {
  const folder = job.instance.connection
  const results = await checkStore(job, folder)
  for (const check of job.checks) results.push(await runUserCheck(job, folder, check))
  return results
}

/**
 * Runs the built-in checks, without the user-defined ones. A staged store must pass these before it replaces the live
 * store.
 */
export async function checkStore(job: StoreCheckJob, folder: string): Promise<VerificationCheck[]> {
  if (!(await statIfExists(folder)))
    return [
      { id: 'folder', name: 'folder', ok: false, expected: folder, actual: missingDirectoryError(folder).message },
    ]
  return (await runAllOrStop([() => checkFiles(job, folder), () => checkOpens(job, folder)], async () => {})).flat()
}

/**
 * Compares the names and sizes of the restored files with the manifest. At depth `full`, also compares each file's hash
 * and the combined checksum.
 */
async function checkFiles(
  { manifest, depth, signal, onProgress }: StoreCheckJob,
  folder: string,
): Promise<VerificationCheck[]> {
  const files = await listStoreFiles(folder)
  if (depth === 'full')
    for (const [parts, file] of files.entries()) {
      onProgress({ phase: 'compare', parts })
      file.blake3 = await digestOfFile(join(folder, file.name), signal)
    }
  const differences = listFileDifferences(manifest, files).slice(0, MAX_LISTED_FILES)
  const expected = `${manifest.fileCount} files, ${manifest.sizeBytes} bytes, as in the backup`
  const listing = equalCheck('files', 'files', expected, differences.join('; ') || expected)
  if (depth === 'restore') return [listing]
  const checksum = String(manifest.inventory?.['folder']?.['checksum'] ?? 'not recorded')
  return [listing, equalCheck('checksum', 'checksum', checksum, computeDirectoryDigest(files))]
}

function listFileDifferences({ artifacts }: Manifest, files: readonly RocksdbFile[]): string[] {
  const unmatched = new Map(files.map((file) => [file.name, file]))
  const differences = artifacts.flatMap(({ part, plainBytes, contentBlake3 }) => {
    const file = unmatched.get(part)
    unmatched.delete(part)
    if (!file) return `${part} is missing`
    if (file.bytes !== plainBytes) return `${part} has ${file.bytes} bytes instead of ${plainBytes}`
    return file.blake3 !== undefined && file.blake3 !== contentBlake3 ? `the contents of ${part} differ` : []
  })
  return [...differences, ...[...unmatched.keys()].map((name) => `${name} is not in the backup`)]
}

async function checkOpens(job: StoreCheckJob, folder: string): Promise<VerificationCheck[]> {
  const { openCheck, columnFamilies } = job.config
  if (openCheck !== 'ldb') return [await runCheckCommand(job, folder, 'opens', openCheck)]
  const recorded = Object.keys(job.manifest.inventory ?? {}).flatMap(
    (item) => /^column family (.*)$/s.exec(item)?.[1] ?? [],
  )
  const describe = (families: string[]) => `column families ${families.sort().join(', ')}`
  const expected = describe([...new Set([...recorded, ...columnFamilies])])
  try {
    const families = await listColumnFamilies(job, folder)
    const checks = [equalCheck('store-opens', 'opens read-only', expected, describe(families))]
    for (const family of families) checks.push(...(await checkColumnFamily(job, folder, family)))
    return checks
  } catch (error) {
    return [equalCheck('store-opens', 'opens read-only', expected, describeCorruption(error))]
  }
}

async function checkColumnFamily(job: StoreCheckJob, folder: string, family: string): Promise<VerificationCheck[]> {
  job.onProgress({ phase: `read ${family}` })
  const name = `column family ${family}`
  const describe = (count: unknown) => `about ${count ?? 'an unknown number of'} keys (RocksDB's estimate)`
  const { keys, problem } = await scanAllKeys(job, folder, family)
  const estimate = await estimateKeyCount(job, folder, family).then(describe, describeCorruption)
  const actual = problem ?? `${keys} keys read`
  return [
    {
      ...equalCheck('key-estimate', name, describe(job.manifest.inventory?.[name]?.['estimated keys']), estimate),
      object: family,
    },
    {
      id: 'keys-readable',
      object: family,
      name: `all of ${family}`,
      ok: problem === undefined,
      expected: 'every key and value can be read',
      actual,
    },
  ]
}

async function runUserCheck(job: RocksdbJob, folder: string, check: UserDefinedCheck): Promise<VerificationCheck> {
  const { name, run: command } = check
  if (Array.isArray(command)) return runCheckCommand(job, folder, name, command.map(String))
  const expected = String(check['equals'])
  try {
    const value = await getValueHex(
      job,
      folder,
      String(check['columnFamily'] ?? 'default'),
      toHex(String(check['get'])),
    )
    return {
      id: 'user-check',
      object: name,
      name,
      ok: value === toHex(expected),
      expected,
      actual: value === undefined ? 'no such key' : formatValue(value, expected),
    }
  } catch (error) {
    rethrowWorkerError(error, job.signal)
    return { id: 'user-check', object: name, name, ok: false, expected, actual: messageOf(error) }
  }
}

/**
 * Converts a key or value to hexadecimal. Text of the form `0x…` is already hexadecimal, and other text is encoded as
 * UTF-8.
 */
const toHex = (text: string): string =>
  /^0x([0-9a-f]{2})*$/i.test(text) ? text.slice(2).toLowerCase() : Buffer.from(text).toString('hex')
const formatValue = (hex: string, expected: string): string =>
  (expected.startsWith('0x') ? `0x${hex}` : Buffer.from(hex, 'hex').toString()).slice(0, 300)

/** Runs a check command on a temporary clone of the store, which the command may modify. */
async function runCheckCommand(
  { signal }: RocksdbJob,
  folder: string,
  name: string,
  command: string[],
): Promise<VerificationCheck> {
  const cloneDir = `${folder}-check`
  const [program = '', ...args] = command.map((word) => word.replaceAll('{path}', cloneDir))
  const expected = 'exit code 0'
  try {
    await cloneStoreFiles(folder, cloneDir)
    const { durationMs } = await run({ program, args }, { signal, timeoutMs: CHECK_TIMEOUT_MS })
    return {
      id: 'user-check',
      object: name,
      name,
      ok: true,
      expected,
      actual: `exit code 0 after ${(durationMs / 1000).toFixed(1)} s`,
    }
  } catch (error) {
    rethrowWorkerError(error, signal)
    return {
      id: 'user-check',
      object: name,
      name,
      ok: false,
      expected,
      actual: `${describeCommand({ program, args })}: ${messageOf(error)}`,
    }
  } finally {
    await rm(cloneDir, { recursive: true, force: true })
  }
}
