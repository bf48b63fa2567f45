/** Obtains an RDB file through replication or from the server's data directory, and checks its integrity. */
import { link, rename, rm, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, type HoldfastError, messageOf } from '../../core/errors.ts'
import { run } from '../../process/run.ts'
import { until } from '../../process/wait.ts'
import { copyLargeFile } from '../../process/watchdog.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { RedisSourceConfig } from './config.ts'
import {
  type RedisClient,
  buildCliOptions,
  readInfo,
  formatAddress,
  refusalError,
  type RedisEndpoint,
  watchSave,
  withServer,
  getWriteRefusal,
} from './client.ts'

/** Downloads the RDB with `redis-cli --rdb`. It writes to a file, because in a pipe 40 bytes of protocol data follow the RDB. */
export async function fetchByReplication(
  config: Pick<RedisSourceConfig, 'programs'>,
  server: RedisEndpoint,
  file: string,
  { signal, onProgress }: DriverContext,
): Promise<void> {
  onProgress({ phase: 'fetch' })
  const { args, env } = buildCliOptions(server)
  const progressTimer = setInterval(() => {
    void stat(file).then(
      ({ size }) => onProgress({ phase: 'fetch', bytes: size }),
      () => {},
    )
  }, 1_000)
  try {
    const { stderr } = await watchSave(
      server,
      run({ program: config.programs.cli, args: [...args, '--rdb', file], env }, { signal, accept: [0, 1] }),
    )
    if (!/Transfer finished with success/.test(stderr))
      throw errors.processFailed(
        `Cannot read the data of ${formatAddress(server)}: the RDB stream broke off: ${stderr.trim().slice(-500)}`,
        {
          object: formatAddress(server),
          next: 'read the log of the server; if it is Valkey 9 with hashes whose fields expire, set fetch: folder',
        },
      )
  } catch (error) {
    // With repl-diskless-sync no, the server answers SYNC by saving to its disk.
    throw signal.aborted ? error : await explainFailedSave(server, error)
  } finally {
    clearInterval(progressTimer)
  }
}

/** Returns the error to report for a failed transfer. If the server now refuses writes, that takes precedence over `error`. */
export async function explainFailedSave(server: RedisEndpoint, error: unknown): Promise<unknown> {
  const reply = await withServer(server, getWriteRefusal).catch(() => undefined)
  return reply === undefined ? error : refusalError(formatAddress(server), reply, error)
}

const SAVE_TIMEOUT_MS = 6 * 3_600_000

/** Triggers `BGSAVE` and waits until it succeeds. A save that is already running may lack recent writes, so it must finish first. */
export async function saveAndWait(client: RedisClient, address: string, { signal, onProgress }: DriverContext): Promise<void> {
  const wait = (what: string, check: () => Promise<boolean>) =>
    until(check, { timeoutMs: SAVE_TIMEOUT_MS, everyMs: 100, what: `${what} on ${address}`, signal })
  const state = () => readInfo(client, 'persistence')
  let saves = 0
  let requestedAt = 0
  await wait('a save to begin', async () => {
    onProgress({ phase: 'save' })
    saves = Number((await state())['rdb_saves'])
    requestedAt = Number((await client.time())[0])
    return tryStartSave(client)
  })
  await wait('the save to end', async () => {
    onProgress({ phase: 'save' })
    const now = await state()
    // `rdb_saves` increases when a save begins, not when it is scheduled. Save times have a resolution of one second.
    if (now['rdb_bgsave_in_progress'] !== '0' || Number(now['rdb_saves']) <= saves) return false
    if (now['rdb_last_bgsave_status'] === 'ok' && Number(now['rdb_last_save_time']) >= requestedAt) return true
    throw errors.processFailed(`${address} could not save its data`, {
      object: address,
      next: 'read the log of the server; its disk may be full, or it has too little memory to fork',
    })
  })
}

/** Requests a save. Returns false if another save is running. During an AOF rewrite, the save is scheduled to follow it. */
async function tryStartSave(client: RedisClient): Promise<boolean> {
  try {
    await client.bgsave('SCHEDULE')
    return true
  } catch (error) {
    if (/already in progress/i.test(messageOf(error))) return false
    throw error
  }
}

/** Hard-links or copies the saved file to `into`, so that a later save does not replace it. */
export async function retainSavedFile(
  { dataDir = '', dbfilename }: RedisSourceConfig,
  { into, savedAfter }: { into: string; savedAfter: number },
): Promise<void> {
  const saved = join(dataDir, dbfilename)
  const found = await stat(saved).catch((error: unknown) => {
    throw wrongFileError(saved, messageOf(error))
  })
  // The modification time comes from this host's clock. Allow one second for coarse timestamps.
  if (found.mtimeMs < savedAfter - 1_000) throw wrongFileError(saved, `it was not written by the save, but at ${found.mtime.toISOString()}`)
  const partial = `${into}.partial`
  await rm(partial, { force: true })
  await link(saved, partial).catch(() => copyLargeFile(saved, partial))
  await rename(partial, into)
}

function wrongFileError(file: string, why: string): HoldfastError {
  return errors.sourceUnfit(`${file} is not the file that the server saved: ${why}`, {
    object: file,
    next: 'correct dataDir and dbfilename of the source; the server shows its own with CONFIG GET dir and CONFIG GET dbfilename',
  })
}

export interface RdbFacts {
  /** When the server began the save. The file holds the data as of this time. */
  at: Date
  bytes: number
  keys: number
  expires: number
  version: string
  /** Memory that the data used on the server, in bytes. */
  usedMemory: number
  /** `off` if the server is configured with `rdbchecksum no`. */
  checksum: 'crc64' | 'off'
}

/**
 * Runs `redis-check-rdb` on a file and returns its metadata.
 * @throws INTEGRITY if the file is damaged, truncated or has trailing bytes.
 * @throws VERSION_UNFIT if the program is too old for the file's format.
 */
export async function checkRdb(program: string, file: string, signal?: AbortSignal): Promise<RdbFacts> {
  const { stdout, exitCode } = await run({ program, args: [file] }, { accept: [0, 1], signal })
  const tooNew = /Can't handle RDB format version (\d+)/.exec(stdout)
  if (tooNew)
    throw errors.versionUnfit(`${program} is older than the server: it does not know RDB format ${tooNew[1]}`, {
      object: program,
      next: 'set programs.checkRdb to the redis-check-rdb of the version that the server has',
    })
  if (exitCode !== 0 || !/RDB looks OK/.test(stdout)) throw damagedRdbError(file, extractErrorLines(stdout))
  const { size } = await stat(file)
  const end = Number(/\[offset (\d+)\] (?:Checksum OK|\\o\/ RDB looks OK)/.exec(stdout)?.[1])
  if (end !== size) throw damagedRdbError(file, `the data ends at ${end} and the file at ${size}`)
  return {
    at: new Date(Number(readAuxField(stdout, 'ctime')) * 1000),
    bytes: size,
    keys: Number(/\[info\] (\d+) keys read/.exec(stdout)?.[1]),
    expires: Number(/\[info\] (\d+) expires/.exec(stdout)?.[1]),
    version: readAuxField(stdout, 'redis-ver') || readAuxField(stdout, 'valkey-ver'),
    usedMemory: Number(readAuxField(stdout, 'used-mem')),
    checksum: /Checksum OK/.test(stdout) ? 'crc64' : 'off',
  }
}

const readAuxField = (text: string, name: string): string => new RegExp(`AUX FIELD ${name} = '([^']*)'`).exec(text)?.[1] ?? ''

const extractErrorLines = (text: string): string =>
  text
    .split('\n')
    .filter((line) => /ERROR|offset|additional/.test(line))
    .slice(-4)
    .join(' ')

function damagedRdbError(file: string, why: string): HoldfastError {
  return errors.integrity(`the RDB file ${file} is damaged: ${why}`, {
    object: file,
    next: 'check the disk and the log of the server, then back up again',
    // Retryable, because a new save produces a new file.
    retryable: true,
  })
}
