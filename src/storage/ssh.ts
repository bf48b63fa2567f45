/**
 * A store in a directory on a remote host, accessed over SSH.
 *
 * An object is written to a staging file, checksummed, synced, and then linked to its final path, so nothing is overwritten by accident and
 * readers never see a partial object.
 */
import { randomBytes } from 'node:crypto'
import { Readable } from 'node:stream'
import type { SshRepositoryConfig } from '../config/schema.ts'
import type { Chain } from '../process/chain.ts'
import { validateObjectKey, compareKeys } from './keys.ts'
import { objectNotFoundError } from './problems.ts'
import { DELETE_SCRIPT, SCRIPT_EXIT_CODES, GET_SCRIPT, HEAD_SCRIPT, LIST_SCRIPT, PUT_SCRIPT } from './ssh-far.ts'
import { createSshConnection, type SshConnection } from './ssh-link.ts'
import { truncatedTransferError, parseStatOutput, sha256 } from './ssh-object.ts'
import { createSshUploads } from './ssh-upload.ts'
import type { ObjectInfo, Store } from './store.ts'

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
