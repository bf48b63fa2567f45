/** The engine's own check of an RDB, and what it says of it. */
import { stat } from 'node:fs/promises'
import { HoldfastError } from '../../core/errors.ts'
import { run } from '../../process/run.ts'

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
    throw new HoldfastError('VERSION_UNFIT', `${program} is older than the server: it does not know RDB format ${tooNew[1]}`, {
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
  return new HoldfastError('INTEGRITY', `the RDB file ${file} is damaged: ${why}`, {
    object: file,
    next: 'check the disk and the log of the server, then back up again',
    // Retryable, because a new save produces a new file.
    retryable: true,
  })
}
