import { createReadStream } from 'node:fs'
import { open } from 'node:fs/promises'
import { join } from 'node:path'
import type { Readable } from 'node:stream'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { startChain } from '../../process/chain.ts'
import type { Command } from '../../process/command.ts'
import { run } from '../../process/run.ts'
import { digestOfFile } from '../common/file-digest.ts'
import type { DriverContext } from '../driver.ts'
import type { ResolvedLogicalConfig } from './programs.ts'
import { summarizeScript, type ScriptSummary } from './script.ts'

/** The reason why a file cannot be imported. `broken` is true if the file is a dump, but damaged. */
export class NotImportableError extends Error {
  readonly broken: boolean

  constructor(why: string, broken = false) {
    super(why)
    this.broken = broken
  }
}

export interface DumpFile {
  /** The artifact role that the file is stored under. */
  role: 'database' | 'plain'
  gzip: boolean
  /** Database name and creation time from the archive header. Not set for a script. */
  database?: string
  recorded?: string
}

export interface InspectedDump {
  dump: DumpFile
  script: ScriptSummary
  /** BLAKE3 of the file's content after gunzip, so that it is the same with and without compression. */
  origin: string
}

/**
 * Identifies and validates a dump file. Returns `known` without validating if its digest is in `known`. Throws `NotImportableError`, or the
 * error of gzip or pg_restore.
 */
export async function inspectDumpFile(
  { binDir }: Pick<ResolvedLogicalConfig, 'binDir'>,
  file: string,
  context: DriverContext,
  known: ReadonlySet<string>,
): Promise<InspectedDump | 'known'> {
  const { signal } = context
  const beginning = await readFirstBytes(file)
  if (beginning.subarray(0, 5).toString('latin1') === 'PGDMP') {
    const origin = await digestOfFile(file, signal)
    return known.has(origin) ? 'known' : { origin, ...(await inspectArchiveFile(binDir, file, signal)) }
  }
  const dump: DumpFile = { role: 'plain', gzip: beginning[0] === 0x1f && beginning[1] === 0x8b }
  if (!dump.gzip && !/^(--|\\restrict |SET )/m.test(beginning.toString('utf8')))
    throw new NotImportableError('it is neither an archive of pg_dump nor a script')
  const { origin, script } = await inspectScriptFile(file, dump, context)
  if (known.has(origin)) return 'known'
  requireImportable(script)
  return { origin, dump, script }
}

async function readFirstBytes(file: string): Promise<Buffer> {
  const handle = await open(file, 'r')
  try {
    const { buffer, bytesRead } = await handle.read(Buffer.alloc(512), 0, 512, 0)
    return buffer.subarray(0, bytesRead)
  } finally {
    await handle.close()
  }
}

/** Opens the file's content as a stream, decompressing gzip. The caller must call `stop`. */
export function openDumpStream(file: string, { gzip }: DumpFile, signal: AbortSignal): { stream: Readable; stop(): Promise<void> } {
  if (!gzip) {
    const stream = createReadStream(file, { highWaterMark: 1024 * 1024 })
    return { stream, stop: async () => void stream.destroy() }
  }
  const chain = startChain([{ program: 'gzip', args: ['-dc', '--', file] }], { signal })
  return { stream: chain.stdout, stop: () => chain.stop() }
}

async function inspectScriptFile(file: string, dump: DumpFile, context: DriverContext): Promise<{ origin: string; script: ScriptSummary }> {
  const opened = openDumpStream(file, dump, context.signal)
  const { stream, origin } = hashWhileReading(opened.stream, context)
  try {
    const script = await summarizeScript(stream)
    return { script, origin: origin() }
  } finally {
    await opened.stop()
  }
}

type Chunks = AsyncIterable<Buffer>

function hashWhileReading(stream: Readable, { onProgress, signal }: DriverContext): { stream: Chunks; origin(): string } {
  const hasher = new Blake3Hasher()
  async function* through(): AsyncGenerator<Buffer> {
    let bytes = 0
    for await (const chunk of stream as Chunks) {
      signal.throwIfAborted()
      hasher.update(chunk)
      bytes += chunk.length
      onProgress({ phase: 'look', bytes })
      yield chunk
    }
  }
  return { stream: through(), origin: () => hasher.digest('hex') }
}

/** Converts the entire archive to SQL with pg_restore, which fails on a truncated or malformed block. */
async function inspectArchiveFile(binDir: string, file: string, signal: AbortSignal): Promise<{ dump: DumpFile; script: ScriptSummary }> {
  const pgRestore = (...args: string[]): Command => ({
    program: join(binDir, 'pg_restore'),
    args: [...args, file],
    env: { TZ: 'UTC', LC_ALL: 'C' },
  })
  const { stdout } = await run(pgRestore('--list'), { signal })
  const headerField = (pattern: RegExp) => pattern.exec(stdout)?.[1]
  const chain = startChain([pgRestore('--create', '--file=-')], { signal })
  try {
    const script = await summarizeScript(chain.stdout as Chunks)
    await chain.done
    const { createDatabase: _, command: __, ...parts } = script
    requireImportable({ ...parts, begins: true, complete: true })
    const dump: DumpFile = { role: 'database', gzip: false, database: headerField(/^; {5}dbname: (.*)$/m) ?? '' }
    const recorded = headerField(/^; Archive created at (.*)$/m)
    return { dump: recorded === undefined ? dump : { ...dump, recorded }, script }
  } finally {
    await chain.stop()
  }
}

/** Accepts only a complete dump that fills one empty database. A script with `\connect` could write to another database. */
function requireImportable(script: ScriptSummary): void {
  const { begins, complete, cluster, createDatabase, command, drops, tables, filled, missingSchemas } = script
  if (cluster) throw new NotImportableError('it is a dump of a whole server (pg_dumpall): only dumps of a single database can be imported')
  if (!begins) throw new NotImportableError('it is not a script of pg_dump')
  if (!complete) throw new NotImportableError('it is cut off: the last line of pg_dump is missing', true)
  if (createDatabase !== undefined || command !== undefined)
    throw new NotImportableError(`it does more than fill a database: it has ${createDatabase ?? command}`)
  if (drops !== undefined) throw new NotImportableError(`it drops objects first (--clean): ${drops}`)
  if (missingSchemas.length > 0) throw new NotImportableError(`it has tables without their schemas: ${missingSchemas.join(', ')}`)
  if (tables > 0 && filled === 0) throw new NotImportableError('it has only definitions, and no rows')
  if (tables === 0 && filled > 0) throw new NotImportableError('it has only rows, and no definitions')
}
