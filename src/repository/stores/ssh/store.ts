/**
 * A store in a directory on a remote host, accessed over SSH.
 *
 * An object is written to a staging file, checksummed, synced, and then linked to its final path, so nothing is
 * overwritten by accident and readers never see a partial object.
 */
import { createHash, randomBytes } from 'node:crypto'
import { Readable } from 'node:stream'
import { errors, type HoldfastError } from '../../../core/errors.ts'
import * as scripts from './scripts.ts'
import { readLines } from '../../../util/process/output.ts'
import { createSshConnection, type SshConnection } from './connection.ts'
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
  type ReadOptions,
} from '../store.ts'
import { ssh as description, type SshRepositoryConfig } from './config.ts'

/** Opens the store of a configured repository. */
export const openBackend = createSshStore

export function createSshStore(config: SshRepositoryConfig): Store {
  const { user, host, port, path } = config
  const name = `ssh://${user ? `${user}@` : ''}${host}${port ? `:${port}` : ''}${path}`
  const ssh = createSshConnection(config, name)

  return {
    name,
    capabilities: description.capabilities,
    minPartBytes: 1,

    async head(key) {
      validateObjectKey(key)
      const { exitCode, stdout } = await ssh.call('check', key, scripts.HEAD, [key])
      return exitCode === scripts.EXIT_CODES.notFound ? undefined : parseStatOutput(key, stdout)
    },

    list: (prefix) => listRemoteFiles(ssh, prefix),
    get: (key, options) => openRemoteFile(ssh, key, options),

    async put(key, body, { ifAbsent }) {
      validateObjectKey(key)
      const args = [key, sha256(body), ifAbsent ? 'keep' : 'replace', randomBytes(8).toString('hex')]
      const { exitCode, stdout } = await ssh.call('write', key, scripts.PUT, args, { body })
      if (exitCode === scripts.EXIT_CODES.mismatch) throw truncatedTransferError(key, body)
      return stdout.trim() === 'exists' ? 'exists' : 'created'
    },

    startUpload: (key) => startUpload(ssh, key),
    pendingUploads: (prefix) => listPendingUploads(ssh, prefix),
    abortUpload: ({ id }) => abortUpload(ssh, id),

    async delete(key) {
      validateObjectKey(key)
      const { stdout } = await ssh.call('delete', key, scripts.DELETE, [key])
      return stdout.trim() === 'absent' ? 'absent' : 'deleted'
    },

    peer: { key: name, probe: ssh.probe },
    close: () => ssh.close(),
  }
}

async function* listRemoteFiles(ssh: SshConnection, prefix: string): AsyncIterable<ObjectInfo> {
  const found: ObjectInfo[] = []
  try {
    const chain = await ssh.open(scripts.LIST, [prefix.slice(0, prefix.lastIndexOf('/') + 1)])
    for await (const line of readLines(chain.stdout)) {
      // The name of a foreign file can contain tabs and line breaks.
      const [, key, size, modified] = /^\.\/(.*)\t(\d+)\t(-?[\d.]+)$/.exec(line) ?? []
      if (key?.startsWith(prefix)) found.push({ key, size: Number(size), modified: new Date(Number(modified) * 1000) })
    }
  } catch (error) {
    throw ssh.toStoreError(error, 'list', prefix)
  }
  yield* found.sort((a, b) => compareKeys(a.key, b.key))
}

async function openRemoteFile(
  ssh: SshConnection,
  key: string,
  { signal, start = 0 }: ReadOptions = {},
): Promise<Readable> {
  validateObjectKey(key)
  signal?.throwIfAborted()
  const chain = await ssh.open(scripts.GET, [key, String(start + 1)]).catch((error: unknown) => {
    throw ssh.toStoreError(error, 'read', key)
  })
  const stop = () => void chain.stop().catch(() => {})
  signal?.addEventListener('abort', stop, { once: true })
  const toStoreError = (error: unknown) => {
    const { exitCode } = (error as { details?: { exitCode?: number } }).details ?? {}
    return exitCode === scripts.EXIT_CODES.notFound
      ? objectNotFoundError(ssh.name, key, error)
      : ssh.toStoreError(error, 'read', key)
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

/** Returns the SHA-256 in hex, which the remote scripts compare with the data that they receive. */
export const sha256 = (body: Buffer): string => createHash('sha256').update(body).digest('hex')

/** Parses the output of `stat`: the size in bytes and the modification time in seconds. */
function parseStatOutput(key: string, output: string): ObjectInfo {
  const [size, modified] = output.trim().split(' ').map(Number)
  return { key, size: size ?? 0, modified: new Date((modified ?? 0) * 1000) }
}

/**
 * Creates the error for data that arrived with a wrong SHA-256. The code is STORE_UNREACHABLE, because the usual cause
 * is a broken connection that truncated the data.
 */
function truncatedTransferError(key: string, body: Buffer): HoldfastError {
  return errors.storeUnreachable(`${key} arrived damaged: ${body.length} bytes were sent`, { object: key })
}

/** Matches an upload ID, which consists of the start time in milliseconds and a random suffix. */
const UPLOAD_ID_PATTERN = /^([0-9]{13})-[0-9a-f]{16}$/

async function abortUpload(ssh: SshConnection, id: string): Promise<void> {
  if (UPLOAD_ID_PATTERN.test(id)) await ssh.call('abort the upload', id, scripts.ABORT_UPLOAD, [id])
}

async function* listPendingUploads(ssh: SshConnection, prefix: string): AsyncIterable<PendingUpload> {
  const { stdout } = await ssh.call('list uploads of', prefix, scripts.LIST_UPLOADS, [])
  const uploads = stdout.split('\n').flatMap((line) => {
    const [id = '', key = ''] = line.split('\t')
    const [, started] = UPLOAD_ID_PATTERN.exec(id) ?? []
    return started !== undefined && key.startsWith(prefix) ? [{ key, id, started: new Date(Number(started)) }] : []
  })
  yield* uploads.sort((a, b) => compareKeys(a.key, b.key))
}

/**
 * Starts a multipart upload. Parts are staged as files on the remote host, then concatenated and linked to the object's
 * path.
 */
async function startUpload(ssh: SshConnection, key: string): Promise<MultipartUpload> {
  validateObjectKey(key)
  const id = `${Date.now()}-${randomBytes(8).toString('hex')}`
  await ssh.call('start an upload of', key, scripts.START_UPLOAD, [id, key])
  const parts = new Set<number>()
  return {
    key,
    id,

    async part(number, body, signal) {
      signal?.throwIfAborted()
      const args = [id, String(number), sha256(body), randomBytes(4).toString('hex')]
      const { exitCode } = await ssh.call(`store part ${number} of`, key, scripts.UPLOAD_PART, args, { body, signal })
      if (exitCode === scripts.EXIT_CODES.notFound) throw uploadNotFoundError(ssh.name, key)
      if (exitCode === scripts.EXIT_CODES.mismatch) throw truncatedTransferError(key, body)
      parts.add(number)
    },

    async complete(sent) {
      const numbers = [...parts].sort((a, b) => a - b).map(String)
      const args = [id, key, String(sent.size), toLittleEndianHex(sent.crc32), ...numbers]
      const { exitCode, stdout } = await ssh.call('complete', key, scripts.COMPLETE_UPLOAD, args)
      if (exitCode === scripts.EXIT_CODES.notFound) throw uploadNotFoundError(ssh.name, key)
      if (exitCode === scripts.EXIT_CODES.conflict) throw objectExistsError(key)
      if (exitCode === scripts.EXIT_CODES.mismatch) {
        const [size = '0', crc = ''] = stdout.trim().split(' ')
        throw uploadMismatchError(
          key,
          { size: Number(size), crc32: Buffer.from(crc, 'hex').reverse().toString('base64') },
          sent,
        )
      }
      return parseStatOutput(key, stdout)
    },

    abort: () => abortUpload(ssh, id),
  }
}

/** Converts a base64 CRC32 to little-endian hex, the byte order of a gzip trailer. */
const toLittleEndianHex = (crc32: string): string => Buffer.from(crc32, 'base64').reverse().toString('hex')
