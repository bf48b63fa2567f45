/** Verifies a restored RocksDB store: its files match the manifest, it opens, and all keys can be read. */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { VerificationCheck, Manifest } from '../../core/records.ts'
import { describeCommand } from '../../process/command.ts'
import { run } from '../../process/run.ts'
import { digestOfFile } from '../kit/digest.ts'
import type { RestoredInstance, UserDefinedCheck } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { RocksdbSourceConfig } from './config.ts'
import {
  cloneStoreFiles,
  computeDirectoryDigest,
  exists,
  listStoreFiles,
  missingDirectoryError,
  type RocksdbFile,
} from './store-directory.ts'
import { listColumnFamilies, estimateKeyCount, type LdbTarget, scanAllKeys, getValueHex } from './ldb.ts'

export interface RocksdbVerifyDepth {
  depth: 'restore' | 'full'
}

export async function verify(
  config: RocksdbSourceConfig,
  context: DriverContext,
  manifest: Manifest,
  target: RestoredInstance,
  { depth, checks }: RocksdbVerifyDepth & { checks: readonly UserDefinedCheck[] },
): Promise<VerificationCheck[]> {
  const folder = target.connection
  const found = await checkStore(config, context, manifest, folder, { depth })
  for (const check of checks) found.push(await runUserCheck(config, context, folder, check))
  return found
}

/** Runs the built-in checks, without the user-defined ones. A staged store must pass these before it replaces the live store. */
export async function checkStore(
  config: RocksdbSourceConfig,
  context: DriverContext,
  manifest: Manifest,
  folder: string,
  { depth }: RocksdbVerifyDepth,
): Promise<VerificationCheck[]> {
  if (!(await exists(folder))) return [{ name: 'folder', ok: false, expected: folder, actual: missingDirectoryError(folder).message }]
  return [...(await checkFiles(manifest, folder, depth, context)), ...(await checkOpens(config, context, manifest, folder))]
}

/** Compares file names and sizes. At depth `full`, also compares each file's hash and the combined checksum. */
async function checkFiles(
  manifest: Manifest,
  folder: string,
  depth: RocksdbVerifyDepth['depth'],
  context: DriverContext,
): Promise<VerificationCheck[]> {
  const restored = await listStoreFiles(folder)
  const digests = new Map<string, string>()
  if (depth === 'full') {
    for (const { name } of restored) {
      context.onProgress({ phase: 'compare', parts: digests.size })
      digests.set(name, await digestOfFile(join(folder, name), context.signal))
    }
  }
  const wrong = listFileDifferences(manifest, restored, digests)
  const expected = `${manifest.fileCount} files, ${manifest.sizeBytes} bytes, as captured`
  const files = {
    name: 'files',
    ok: wrong.length === 0,
    expected,
    actual: wrong.length === 0 ? expected : wrong.slice(0, MAX_LISTED_FILES).join('; '),
  }
  if (depth === 'restore') return [files]
  const checksum = String(manifest.inventory?.['folder']?.['checksum'] ?? 'not recorded')
  const actual = computeDirectoryDigest(restored.map(({ name }) => ({ name, blake3: digests.get(name) ?? '' })))
  return [files, { name: 'checksum', ok: checksum === actual, expected: checksum, actual }]
}
/** A check result lists at most this many files. */
const MAX_LISTED_FILES = 20

function listFileDifferences({ artifacts }: Manifest, restored: readonly RocksdbFile[], digests: ReadonlyMap<string, string>): string[] {
  const unmatched = new Map(restored.map((file) => [file.name, file]))
  const wrong = artifacts.flatMap(({ part, plainBytes, contentBlake3 }) => {
    const file = unmatched.get(part)
    unmatched.delete(part)
    if (!file) return [`${part} is missing`]
    if (file.bytes !== plainBytes) return [`${part} has ${file.bytes} bytes instead of ${plainBytes}`]
    return digests.size > 0 && digests.get(part) !== contentBlake3 ? [`the contents of ${part} differ`] : []
  })
  return [...wrong, ...[...unmatched.keys()].map((name) => `${name} is not in the backup`)]
}

async function checkOpens(
  config: RocksdbSourceConfig,
  context: DriverContext,
  manifest: Manifest,
  folder: string,
): Promise<VerificationCheck[]> {
  const { openCheck, programs, columnFamilies } = config
  if (openCheck !== 'ldb') return [await runCheckCommand('opens', openCheck, folder, context)]
  const target: LdbTarget = { program: programs.ldb, db: folder, signal: context.signal }
  const recorded = Object.keys(manifest.inventory ?? {}).flatMap((thing) => /^column family (.*)$/s.exec(thing)?.[1] ?? [])
  const expected = [...new Set([...recorded, ...columnFamilies])].sort()
  try {
    const found = (await listColumnFamilies(target)).sort()
    const opened: VerificationCheck[] = [
      {
        name: 'opens read-only',
        ok: expected.join() === found.join(),
        expected: `column families ${expected.join(', ')}`,
        actual: `column families ${found.join(', ')}`,
      },
    ]
    for (const family of found) opened.push(...(await checkColumnFamily(target, family, manifest, context)))
    return opened
  } catch (error) {
    return [
      {
        name: 'opens read-only',
        ok: false,
        expected: `column families ${expected.join(', ')}`,
        actual: describeCorruption(error, context),
      },
    ]
  }
}

async function checkColumnFamily(
  target: LdbTarget,
  family: string,
  manifest: Manifest,
  context: DriverContext,
): Promise<VerificationCheck[]> {
  context.onProgress({ phase: `read ${family}` })
  const name = `column family ${family}`
  const recorded = manifest.inventory?.[name]?.['estimated keys']
  const expected = `about ${recorded ?? 'an unknown number of'} keys by the engine's count`
  const { keys, problem } = await scanAllKeys(target, family)
  const reads = {
    name: `all of ${family}`,
    ok: problem === undefined,
    expected: 'every key and value can be read',
    actual: problem ?? `${keys} keys read`,
  }
  try {
    const estimate = await estimateKeyCount(target, family)
    return [{ name, ok: estimate === recorded, expected, actual: `about ${estimate} keys by the engine's count` }, reads]
  } catch (error) {
    return [{ name, ok: false, expected, actual: describeCorruption(error, context) }, reads]
  }
}

/** Returns the message of an INTEGRITY error, to report it as a failed check. Rethrows other errors. */
function describeCorruption(error: unknown, { signal }: DriverContext): string {
  if (signal.aborted || !(error instanceof HoldfastError) || error.code !== 'INTEGRITY') throw error
  return error.message
}

async function runUserCheck(
  config: RocksdbSourceConfig,
  context: DriverContext,
  folder: string,
  check: UserDefinedCheck,
): Promise<VerificationCheck> {
  const { name, run: program } = check
  if (Array.isArray(program)) return runCheckCommand(name, program.map(String), folder, context)
  const expected = String(check['equals'])
  try {
    const target = { program: config.programs.ldb, db: folder, signal: context.signal }
    const value = await getValueHex(target, String(check['columnFamily'] ?? 'default'), toHex(String(check['get'])))
    return { name, ok: value === toHex(expected), expected, actual: value === undefined ? 'no such key' : formatValue(value, expected) }
  } catch (error) {
    if (context.signal.aborted) throw error
    return { name, ok: false, expected, actual: messageOf(error) }
  }
}

/** Converts a key or value to hexadecimal. Text of the form `0x…` is already hexadecimal, and other text is encoded as UTF-8. */
const toHex = (text: string): string => (/^0x([0-9a-f]{2})*$/i.test(text) ? text.slice(2).toLowerCase() : Buffer.from(text).toString('hex'))
const formatValue = (hex: string, like: string): string =>
  (like.startsWith('0x') ? `0x${hex}` : Buffer.from(hex, 'hex').toString()).slice(0, 300)

/** Runs a check command on a temporary clone of the store, which the command may modify. */
async function runCheckCommand(
  name: string,
  command: readonly string[],
  folder: string,
  { signal }: DriverContext,
): Promise<VerificationCheck> {
  const cloneDir = `${folder}-asked`
  const [program = '', ...args] = command.map((word) => word.replaceAll('{path}', cloneDir))
  const expected = 'ends with 0'
  try {
    await rm(cloneDir, { recursive: true, force: true })
    const names = (await listStoreFiles(folder)).map((file) => file.name)
    await cloneStoreFiles(names, folder, cloneDir)
    const { durationMs } = await run({ program, args }, { signal, timeoutMs: CHECK_TIMEOUT_MS })
    return { name, ok: true, expected, actual: `ended with 0 after ${(durationMs / 1000).toFixed(1)} s` }
  } catch (error) {
    if (signal.aborted) throw error
    return { name, ok: false, expected, actual: `${describeCommand({ program, args })}: ${messageOf(error)}` }
  } finally {
    await rm(cloneDir, { recursive: true, force: true })
  }
}
const CHECK_TIMEOUT_MS = 3_600_000
