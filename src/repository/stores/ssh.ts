/**
 * A store in a directory on a remote host, accessed over SSH.
 *
 * An object is written to a staging file, checksummed, synced, and then linked to its final path, so nothing is overwritten by accident and
 * readers never see a partial object.
 */
import { createHash, randomBytes } from 'node:crypto'
import { Readable } from 'node:stream'
import type { SshRepositoryConfig } from '../../config/schema.ts'
import { errors, type HoldfastError } from '../../core/errors.ts'
import type { Chain } from '../../process/chain.ts'
import {
  ABORT_UPLOAD_SCRIPT,
  COMPLETE_UPLOAD_SCRIPT,
  DELETE_SCRIPT,
  GET_SCRIPT,
  HEAD_SCRIPT,
  LIST_SCRIPT,
  LIST_UPLOADS_SCRIPT,
  PUT_SCRIPT,
  SCRIPT_EXIT_CODES,
  START_UPLOAD_SCRIPT,
  UPLOAD_PART_SCRIPT,
} from './ssh-scripts.ts'
import { createSshConnection, type SshConnection } from './ssh-connection.ts'
import {
  compareKeys,
  type MultipartUpload,
  objectExistsError,
  type ObjectInfo,
  objectNotFoundError,
  type PendingUpload,
  type Store,
  uploadMismatchError,
  uploadNotFoundError,
  validateObjectKey,
} from './store.ts'

export function createSshStore(config: SshRepositoryConfig): Store {
  const { user, host, port, path } = config
  const name = `ssh://${user ? `${user}@` : ''}${host}${port ? `:${port}` : ''}${path}`
  const link = createSshConnection(config, name)
  const uploads = createSshUploads(link, name)
  const failed = (action: string, key: string) => (error: unknown) => {
    throw link.problem(error, action, key)
  }

  return {
    name,
    minPartBytes: 1,

    async head(key) {
      validateObjectKey(key)
      const { exitCode, stdout } = await link.call(HEAD_SCRIPT, [key]).catch(failed('check', key))
      return exitCode === SCRIPT_EXIT_CODES.notThere ? undefined : parseStatOutput(key, stdout)
    },

    list: (prefix) => listRemoteFiles(link, prefix),
    get: (key, options) => openRemoteFile(link, name, key, options),

    async put(key, body, { ifAbsent }) {
      validateObjectKey(key)
      const args = [key, sha256(body), ifAbsent ? 'keep' : 'replace', randomBytes(8).toString('hex')]
      const { exitCode, stdout } = await link.call(PUT_SCRIPT, args, { body }).catch(failed('write', key))
      if (exitCode === SCRIPT_EXIT_CODES.unlike) throw truncatedTransferError(key, body)
      return stdout.trim() === 'exists' ? 'exists' : 'created'
    },

    startUpload: (key) => uploads.start(key),
    pendingUploads: (prefix) => uploads.pending(prefix),
    abortUpload: ({ id }) => uploads.abort(id),

    async delete(key) {
      validateObjectKey(key)
      const { stdout } = await link.call(DELETE_SCRIPT, [key]).catch(failed('delete', key))
      return stdout.trim() === 'absent' ? 'absent' : 'deleted'
    },

    close: () => link.close(),
  }
}

async function* listRemoteFiles(link: SshConnection, prefix: string): AsyncIterable<ObjectInfo> {
  const found: ObjectInfo[] = []
  try {
    const chain = await link.open(LIST_SCRIPT, [prefix.slice(0, prefix.lastIndexOf('/') + 1)])
    for await (const line of readLines(chain)) {
      const [path = '', size, modified] = line.split('\t')
      const key = path.slice('./'.length)
      if (key.startsWith(prefix)) found.push({ key, size: Number(size), modified: new Date(Number(modified) * 1000) })
    }
  } catch (error) {
    throw link.problem(error, 'list', prefix)
  }
  yield* found.sort((a, b) => compareKeys(a.key, b.key))
}

async function* readLines(chain: Chain): AsyncGenerator<string> {
  let rest = ''
  for await (const chunk of chain.stdout.setEncoding('utf8')) {
    const lines = `${rest}${chunk}`.split('\n')
    rest = lines.pop() ?? ''
    yield* lines
  }
}

async function openRemoteFile(
  link: SshConnection,
  store: string,
  key: string,
  { signal, start = 0 }: { signal?: AbortSignal; start?: number } = {},
): Promise<Readable> {
  validateObjectKey(key)
  signal?.throwIfAborted()
  const chain = await link.open(GET_SCRIPT, [key, String(start + 1)]).catch((error: unknown) => {
    throw link.problem(error, 'read', key)
  })
  const stop = () => void chain.stop().catch(() => {})
  signal?.addEventListener('abort', stop, { once: true })
  const toStoreError = (error: unknown) => {
    const { exitCode } = (error as { details?: { exitCode?: number } }).details ?? {}
    return exitCode === SCRIPT_EXIT_CODES.notThere ? objectNotFoundError(store, key, error) : link.problem(error, 'read', key)
  }
  const chunks = (chain.stdout as AsyncIterable<Buffer>)[Symbol.asyncIterator]()
  // The first byte is a marker that confirms that the object exists.
  const first = await chunks.next().catch((error: unknown) => {
    signal?.throwIfAborted()
    throw toStoreError(error)
  })

  async function* bytes(): AsyncGenerator<Buffer> {
    try {
      for (let next = first; !next.done; next = await chunks.next()) {
        const chunk = next === first ? next.value.subarray(1) : next.value
        if (chunk.length > 0) yield chunk
      }
    } catch (error) {
      throw toStoreError(error)
    }
  }
  const stream = Readable.from(bytes(), { objectMode: false, signal })
  stream.once('close', () => {
    signal?.removeEventListener('abort', stop)
    stop()
  })
  return stream
}

export const sha256 = (body: Buffer): string => createHash('sha256').update(body).digest('hex')

/** Parses the output of `stat`: the size in bytes and the modification time in seconds. */
function parseStatOutput(key: string, printed: string): ObjectInfo {
  const [size, modified] = printed.trim().split(' ').map(Number)
  return { key, size: size ?? 0, modified: new Date((modified ?? 0) * 1000) }
}

/** Creates the error for a SHA-256 mismatch. It is reported as STORE_UNREACHABLE, because a broken connection truncates the input. */
function truncatedTransferError(key: string, body: Buffer): HoldfastError {
  return errors.storeUnreachable(`${key} arrived damaged: ${body.length} bytes were sent`, { object: key })
}

/** An upload ID consists of the start time in milliseconds and a random suffix. */
const UPLOAD_ID_PATTERN = /^([0-9]{13})-[0-9a-f]{16}$/

/** Multipart uploads. Parts are staged as files on the remote host, then concatenated and linked to the object's path. */
export interface SshUploads {
  start(key: string): Promise<MultipartUpload>
  pending(prefix: string): AsyncIterable<PendingUpload>
  abort(id: string): Promise<void>
}

function createSshUploads(link: SshConnection, store: string): SshUploads {
  const failed = (action: string, key: string) => (error: unknown) => {
    throw link.problem(error, action, key)
  }
  const abort = async (id: string) => {
    if (UPLOAD_ID_PATTERN.test(id)) await link.call(ABORT_UPLOAD_SCRIPT, [id]).catch(failed('abort the upload', id))
  }

  return {
    abort,

    async start(key) {
      validateObjectKey(key)
      const id = `${Date.now()}-${randomBytes(8).toString('hex')}`
      await link.call(START_UPLOAD_SCRIPT, [id, key]).catch(failed('start an upload of', key))
      return createSshUpload({ key, id, link, store, abort })
    },

    async *pending(prefix) {
      const { stdout } = await link.call(LIST_UPLOADS_SCRIPT, []).catch(failed('list uploads of', prefix))
      const found = stdout.split('\n').flatMap((line) => {
        const [id = '', key = ''] = line.split('\t')
        const [, started] = UPLOAD_ID_PATTERN.exec(id) ?? []
        return started !== undefined && key.startsWith(prefix) ? [{ key, id, started: new Date(Number(started)) }] : []
      })
      yield* found.sort((a, b) => compareKeys(a.key, b.key))
    },
  }
}

interface UploadContext {
  key: string
  id: string
  link: SshConnection
  store: string
  abort(id: string): Promise<void>
}

function createSshUpload({ key, id, link, store, abort }: UploadContext): MultipartUpload {
  const parts = new Set<number>()
  const failed = (action: string) => (error: unknown) => {
    throw link.problem(error, action, key)
  }
  return {
    key,
    id,

    async part(number, body, signal) {
      signal?.throwIfAborted()
      const args = [id, String(number), sha256(body), randomBytes(4).toString('hex')]
      const { exitCode } = await link.call(UPLOAD_PART_SCRIPT, args, { body, signal }).catch(failed(`store part ${number} of`))
      if (exitCode === SCRIPT_EXIT_CODES.notThere) throw uploadNotFoundError(store, key)
      if (exitCode === SCRIPT_EXIT_CODES.unlike) throw truncatedTransferError(key, body)
      parts.add(number)
    },

    async complete(sent) {
      const numbers = [...parts].sort((a, b) => a - b).map(String)
      const args = [id, key, String(sent.size), toLittleEndianHex(sent.crc32), ...numbers]
      const { exitCode, stdout } = await link.call(COMPLETE_UPLOAD_SCRIPT, args).catch(failed('complete'))
      if (exitCode === SCRIPT_EXIT_CODES.notThere) throw uploadNotFoundError(store, key)
      if (exitCode === SCRIPT_EXIT_CODES.conflict) throw objectExistsError(key)
      if (exitCode === SCRIPT_EXIT_CODES.unlike) {
        const [size = '0', crc = ''] = stdout.trim().split(' ')
        throw uploadMismatchError(key, { size: Number(size), crc32: Buffer.from(crc, 'hex').reverse().toString('base64') }, sent)
      }
      return parseStatOutput(key, stdout)
    },

    abort: () => abort(id),
  }
}

/** Converts a base64 CRC32 to little-endian hex, the byte order of a gzip trailer. */
const toLittleEndianHex = (crc32: string): string => Buffer.from(crc32, 'base64').reverse().toString('hex')
