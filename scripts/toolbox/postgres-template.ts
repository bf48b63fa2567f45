/**
 * Creates PostgreSQL data directories for tests by copying a template, which is about ten times cheaper than running
 * initdb.
 */
import { createHash, randomBytes } from 'node:crypto'
import { existsSync } from 'node:fs'
import { open, readdir, readFile, rename, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { run } from '../../src/util/process/run.ts'
import { withLock } from '../../src/util/process/lock.mjs'

/**
 * Name of the environment variable that tells tests where to cache the output of initdb. The test runner sets this
 * variable.
 */
export const TEMPLATES_VARIABLE = 'HOLDFAST_PG_TEMPLATES'

/**
 * Byte offset of the system identifier (`xlp_sysid`) in a WAL segment's first page header. The header has no checksum
 * to update.
 */
const WAL_SYSTEM_ID_OFFSET = 24

/**
 * Fills the empty directory `dataDir` with a new cluster. Like initdb, it assigns every cluster its own system
 * identifier.
 *
 * @param variant - Everything that changes the result of initdb: the program's path and its options.
 * @param initdb - Runs initdb in the given directory. Called once per variant, or every time outside a test run.
 */
export async function initDataDir(
  dataDir: string,
  variant: readonly string[],
  initdb: (dir: string) => Promise<void>,
): Promise<void> {
  const templates = process.env[TEMPLATES_VARIABLE]
  if (!templates) return initdb(dataDir)
  const template = join(templates, createHash('sha256').update(JSON.stringify(variant)).digest('hex').slice(0, 12))
  if (!existsSync(template))
    await withLock(template, async () => {
      if (existsSync(template)) return
      await rm(`${template}.new`, { recursive: true, force: true })
      await initdb(`${template}.new`)
      await rename(`${template}.new`, template)
    })
  await run({ program: 'cp', args: ['-a', `${template}/.`, dataDir] })
  await assignSystemId(dataDir)
}

/**
 * Randomizes the lower half of the system identifier in pg_control and the WAL. The upper half is the creation time.
 */
async function assignSystemId(dataDir: string): Promise<void> {
  const controlFile = join(dataDir, 'global', 'pg_control')
  const control = await readFile(controlFile)
  const checksumOffset = findChecksum(control)
  randomBytes(4).copy(control)
  control.writeUInt32LE(crc32c(control.subarray(0, checksumOffset)), checksumOffset)
  await writeFile(controlFile, control)
  const walDir = join(dataDir, 'pg_wal')
  for (const name of (await readdir(walDir)).filter((entry) => /^[0-9A-F]{24}$/.test(entry))) {
    const segment = await open(join(walDir, name), 'r+')
    await segment.write(control, 0, 8, WAL_SYSTEM_ID_OFFSET).finally(() => segment.close())
  }
}

/**
 * Returns the offset of the checksum in pg_control, which varies by major version. The checksum is the CRC-32C of all
 * bytes before it.
 */
function findChecksum(control: Buffer): number {
  for (let offset = 8; offset < 512; offset += 4)
    if (control.readUInt32LE(offset) === crc32c(control.subarray(0, offset))) return offset
  throw new Error('pg_control of the template has no valid checksum')
}

function crc32c(bytes: Uint8Array): number {
  let crc = ~0
  for (const byte of bytes) {
    crc ^= byte
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? 0x82f63b78 : 0)
  }
  return ~crc >>> 0
}
