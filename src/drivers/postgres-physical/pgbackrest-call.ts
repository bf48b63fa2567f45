/**
 * Runs pgBackRest commands and parses their output. Commands run as the cluster's operating system user and have no secrets in their
 * arguments.
 */
import type { Readable } from 'node:stream'
import { startChain } from '../../process/chain.ts'
import type { Command } from '../../process/command.ts'
import { run, type RunOptions, type RunResult } from '../../process/run.ts'
import type { Progress } from '../driver.ts'
import { resolvePostgresUser } from '../postgres-common/folder.ts'
import { translatePgbackrestError } from './pgbackrest-errors.ts'
import { type PgbackrestFile, parseListing } from './pgbackrest-info.ts'

export interface PgbackrestOptions {
  configFile: string
  stanza: string
  osUser?: string | undefined
}

export interface PgbackrestProgressOptions {
  phase: string
  signal: AbortSignal
  onProgress(progress: Progress): void
}

export interface PgbackrestClient {
  stanza: string
  /** Options that every command of this stanza needs. */
  base: readonly string[]
  call(name: string, args: string[], options?: RunOptions & { operands?: string[] }): Promise<RunResult>
  /** Lists the files below a path of the repository. */
  list(path: string, args?: string[]): Promise<PgbackrestFile[]>
  /** Runs a command to completion and reports progress from its per-file log lines. */
  watch(name: string, args: string[], watcher: PgbackrestProgressOptions, cwd?: string): Promise<void>
  /** Passes the command's stdout to `read`. If the command fails, `read` may already have consumed partial output. */
  stream(name: string, args: string[], operands: string[], read: (stream: Readable) => Promise<void>): Promise<void>
}

const LOG_OPTIONS = ['--log-level-file=off', '--log-level-stderr=warn', '--no-log-timestamp']
const NO_CONSOLE_LOG = '--log-level-console=off'
const MAX_OUTPUT_BYTES = 512 * 1024 * 1024

export function createPgbackrestClient({ configFile, stanza, osUser }: PgbackrestOptions): PgbackrestClient {
  const user = resolvePostgresUser(osUser)
  const base = [`--config=${configFile}`, `--stanza=${stanza}`, ...LOG_OPTIONS]
  const command = (name: string, args: string[], operands: string[] = [], cwd = '/'): Command => ({
    program: 'pgbackrest',
    args: [...base, ...args, name, ...operands],
    cwd,
    user,
    env: { LC_ALL: 'C' },
  })
  const withTranslatedErrors = async <T>(work: () => Promise<T>): Promise<T> => {
    try {
      return await work()
    } catch (error) {
      throw translatePgbackrestError(error, stanza)
    }
  }
  const call: PgbackrestClient['call'] = (name, args, { operands = [], ...options } = {}) =>
    withTranslatedErrors(() => run(command(name, [NO_CONSOLE_LOG, ...args], operands), { maxOutputBytes: MAX_OUTPUT_BYTES, ...options }))
  return {
    stanza,
    base,
    call,
    list: async (path, args = []) => parseListing((await call('repo-ls', ['--output=json', ...args], { operands: [path] })).stdout),
    watch: (name, args, watcher, cwd) =>
      withTranslatedErrors(async () => {
        const chain = startChain([command(name, ['--log-level-console=detail', ...args], [], cwd)], { signal: watcher.signal })
        await reportProgress(chain.stdout, watcher)
        await chain.done
      }),
    stream: (name, args, operands, read) =>
      withTranslatedErrors(async () => {
        const chain = startChain([command(name, [NO_CONSOLE_LOG, ...args], operands)])
        await read(chain.stdout)
        await chain.done
      }),
  }
}

const UNITS: Record<string, number> = { B: 1, KB: 1024, MB: 1024 ** 2, GB: 1024 ** 3, TB: 1024 ** 4 }

/** Reports progress from lines such as `backup file /data/base/1/2 (8KB, 12.34%) checksum …`. A restore logs the same format. */
async function reportProgress(stdout: Readable, { phase, onProgress }: PgbackrestProgressOptions): Promise<void> {
  let bytes = 0
  for await (const line of readLines(stdout)) {
    const file = / \((?:bundle [^,]*, )?([\d.]+)(B|KB|MB|GB|TB), ([\d.]+)%\)/.exec(line)
    if (!file) continue
    bytes += Math.round(Number(file[1]) * (UNITS[file[2] as string] ?? 1))
    const share = Number(file[3])
    onProgress({ phase, bytes, ...(share > 0 ? { totalBytes: Math.max(bytes, Math.round((bytes * 100) / share)) } : {}) })
  }
}

/** Yields the lines of a stream. Unlike `readline`, it throws if the stream fails. */
export async function* readLines(stream: Readable): AsyncGenerator<string> {
  let rest = ''
  for await (const chunk of stream.setEncoding('utf8')) {
    const lines = (rest + String(chunk)).split('\n')
    rest = lines.pop() ?? ''
    yield* lines
  }
}
