/** Obtains an RDB file through replication or from the server's data directory, and checks its integrity. */
import { link, rename, rm, stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { addAbortSignal } from 'node:stream'
import { errors, messageOf } from '../../core/errors.ts'
import { run } from '../../util/process/run.ts'
import { sandboxedReader } from '../../util/process/sandbox.ts'
import { until } from '../../util/concurrency/wait.ts'
import { copyLargeFile, watchRequest } from '../../util/concurrency/watchdog.ts'
import {
  getWriteRefusal,
  parseEngine,
  readInfo,
  type RedisClient,
  type RedisJob,
  refusalError,
  resolveEndpoint,
  TRANSFER_TIMEOUT_MS,
  withLiveServer,
  withServer,
} from './client.ts'

export const RDB_PART = 'dump.rdb'
export const rdbPath = (dir: string): string => join(dir, RDB_PART)

/** Hard-links a file, or copies it if the destination is on another file system. */
export const linkOrCopy = (from: string, to: string): Promise<void> =>
  link(from, to).catch(() => copyLargeFile(from, to))

/**
 * Downloads the server's RDB file as a replica does. `valkey-cli --rdb` cannot be used: it does not announce a version,
 * so Valkey 9 chooses an old file format, and ends the transfer at the first hash field with an expiry time.
 */
export async function fetchByReplication(job: RedisJob, file: string): Promise<void> {
  const { signal, onProgress } = job
  const server = await resolveEndpoint(job)
  onProgress({ phase: 'fetch' })
  const download = async (client: RedisClient, address: string) => {
    const { name, version } = parseEngine(await readInfo(client, 'server'))
    // The transfer also works if the server rejects one of these options.
    for (const option of [['capa', 'eof'], ['rdb-only', '1'], ...(name === 'valkey' ? [['version', version]] : [])])
      await client.call('REPLCONF', ...option).catch(() => {})
    // The client's parser would hold the whole file in memory.
    const socket = addAbortSignal(signal, client.stream.pause().removeAllListeners('data'))
    socket.write('SYNC\r\n')
    await writeFile(file, readSyncReply(socket)).catch((cause: unknown) => {
      signal.throwIfAborted()
      const message = `Cannot read the data of ${address}: the RDB transfer was interrupted: ${messageOf(cause)}`
      throw errors.processFailed(message, { object: address, cause, next: 'check the server log' })
    })
  }
  const reportSize = async () => onProgress({ phase: 'fetch', bytes: (await stat(file)).size })
  const progressTimer = setInterval(() => void reportSize().catch(() => {}), 1_000)
  try {
    // A running save counts as progress, because a replica receives nothing until the RDB is written.
    await watchRequest(
      { isWorking: () => withServer(server, isSaving, { commandTimeout: 15_000 }) },
      withServer(server, download),
    )
  } catch (error) {
    // With repl-diskless-sync no, the server answers SYNC by saving to its disk.
    throw await explainFailedSave(job, error)
  } finally {
    clearInterval(progressTimer)
  }
}

/**
 * Yields the RDB file from the reply to `SYNC`. The reply starts with any number of newlines. Then comes
 * `$<length>\r\n<file>`, or `$EOF:<mark>\r\n<file><mark>` for a diskless transfer.
 *
 * @throws Error if the reply is an error, or ends before the file does.
 */
export async function* readSyncReply(chunks: AsyncIterable<Buffer>): AsyncGenerator<Buffer> {
  let pending = Buffer.alloc(0)
  let mark: Buffer | undefined
  let remaining = Number.POSITIVE_INFINITY
  for await (const chunk of chunks) {
    pending = Buffer.concat([pending, chunk])
    if (!mark) {
      const end = pending.indexOf('\r\n')
      if (end < 0) continue
      const header = pending.toString('latin1', 0, end).trim()
      const [, length, text = ''] = /^\$(?:(\d+)|EOF:(.+))$/.exec(header) ?? []
      if (!length && !text) throw new Error(header)
      if (length) remaining = Number(length)
      mark = Buffer.from(text, 'latin1')
      pending = pending.subarray(end + 2)
    }
    // The last bytes are held back, because they may be the mark.
    const data = pending.subarray(0, Math.min(remaining, Math.max(0, pending.length - mark.length)))
    yield data
    remaining -= data.length
    pending = pending.subarray(data.length)
    if (remaining === 0 || (mark.length > 0 && pending.equals(mark))) return
  }
  throw new Error('the server closed the connection')
}

async function isSaving(client: RedisClient): Promise<boolean> {
  const info = await readInfo(client, 'persistence')
  return info['rdb_bgsave_in_progress'] === '1' || info['aof_rewrite_in_progress'] === '1'
}

/**
 * Chooses the error to report for a failed save or transfer. If the server now refuses writes, returns an error that
 * says so. Otherwise returns the original `error`.
 */
async function explainFailedSave(job: RedisJob, error: unknown): Promise<unknown> {
  if (job.signal.aborted) return error
  return withLiveServer(job, async (client, address) => {
    const reply = await getWriteRefusal(client)
    return reply === undefined ? error : refusalError(address, reply, error)
  }).catch(() => error)
}

/**
 * Makes the server save its data, and hard-links or copies the saved file to `into`, so that a later save does not
 * replace it.
 */
export async function saveToFile(job: RedisJob, into: string): Promise<void> {
  const startedAt = Date.now()
  await withLiveServer(job, (client, address) =>
    saveAndWait(job, client, address).catch(async (error: unknown) => {
      throw await explainFailedSave(job, error)
    }),
  )
  const saved = join(job.config.dataDir ?? '', job.config.dbfilename)
  const wrongFileError = (reason: string) =>
    errors.sourceUnfit(`${saved} is not the file that the server saved: ${reason}`, {
      object: saved,
      next: 'set "dataDir" and "dbfilename" to the values from CONFIG GET dir and CONFIG GET dbfilename',
    })
  const { mtime } = await stat(saved).catch((error: unknown) => {
    throw wrongFileError(messageOf(error))
  })
  // The modification time comes from this host's clock. Allow one second for coarse timestamps.
  if (mtime.getTime() < startedAt - 1_000)
    throw wrongFileError(`it was last modified before the save, at ${mtime.toISOString()}`)
  const partial = `${into}.partial`
  await rm(partial, { force: true })
  await linkOrCopy(saved, partial)
  await rename(partial, into)
}

/**
 * Triggers `BGSAVE` and waits until it succeeds. A save that is already running may lack recent writes, so it must
 * finish first.
 */
async function saveAndWait({ signal, onProgress }: RedisJob, client: RedisClient, address: string): Promise<void> {
  const wait = (event: string, check: () => Promise<boolean>) =>
    until(check, { timeoutMs: TRANSFER_TIMEOUT_MS, everyMs: 100, label: `${event} on ${address}`, signal })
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
      next: 'check the server log; the disk may be full, or there may be too little memory to fork',
    })
  })
}

/**
 * Requests a save. Returns false if another save is running. During an AOF rewrite, the save is scheduled to follow it.
 */
async function tryStartSave(client: RedisClient): Promise<boolean> {
  try {
    await client.bgsave('SCHEDULE')
    return true
  } catch (error) {
    if (/already in progress/i.test(messageOf(error))) return false
    throw error
  }
}

/**
 * Runs `redis-check-rdb` on a file and returns its metadata. The file holds the data as of `savedAt`. `usedMemory` is
 * the memory that the data used on the server, in bytes. `expired` counts the keys whose expiry time has passed by now.
 * `checksum` is `off` if the server is configured with `rdbchecksum no`.
 * @throws INTEGRITY if the file is damaged, truncated or has trailing bytes.
 * @throws VERSION_UNFIT if the program is too old for the file's format.
 */
export async function checkRdb(program: string, file: string, signal?: AbortSignal) {
  const { stdout, exitCode } = await run(await sandboxedReader({ program, args: [file] }, file), {
    accept: [0, 1],
    signal,
  })
  const tooNew = /Can't handle RDB format version (\d+)/.exec(stdout)
  if (tooNew)
    throw errors.versionUnfit(`${program} is older than the server: it does not support RDB format ${tooNew[1]}`, {
      object: program,
      next: 'set programs.checkRdb to a redis-check-rdb of the same version as the server',
    })
  const errorLines = stdout.split('\n').filter((line) => /ERROR|offset|additional/.test(line))
  if (exitCode !== 0 || !/RDB looks OK/.test(stdout)) throw damagedRdbError(file, errorLines.slice(-4).join(' '))
  const { size } = await stat(file)
  const end = Number(/\[offset (\d+)\] (?:Checksum OK|\\o\/ RDB looks OK)/.exec(stdout)?.[1])
  if (end !== size) throw damagedRdbError(file, `the data ends at byte ${end}, but the file has ${size} bytes`)
  return {
    savedAt: new Date(Number(readAuxField(stdout, 'ctime')) * 1000),
    bytes: size,
    keys: Number(/\[info\] (\d+) keys read/.exec(stdout)?.[1]),
    expires: Number(/\[info\] (\d+) expires/.exec(stdout)?.[1]),
    expired: Number(/\[info\] (\d+) already expired/.exec(stdout)?.[1]),
    version: readAuxField(stdout, 'redis-ver') || readAuxField(stdout, 'valkey-ver'),
    usedMemory: Number(readAuxField(stdout, 'used-mem')),
    checksum: /Checksum OK/.test(stdout) ? 'crc64' : 'off',
  }
}

const readAuxField = (text: string, name: string): string =>
  new RegExp(`AUX FIELD ${name} = '([^']*)'`).exec(text)?.[1] ?? ''

/** Builds the error for a damaged RDB file. The error is retryable, because a new save produces a new file. */
const damagedRdbError = (file: string, reason: string) =>
  errors.integrity(`the RDB file ${file} is damaged: ${reason}`, {
    object: file,
    next: 'check the disk and the server log, then back up again',
    retryable: true,
  })
