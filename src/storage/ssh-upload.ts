/** Uploads of the store on SSH: parts as files in a hidden folder of the other host, joined and linked at the end. */
import { randomBytes } from 'node:crypto'
import { validateObjectKey, compareKeys } from './keys.ts'
import { objectExistsError, uploadMismatchError, uploadNotFoundError } from './problems.ts'
import {
  ABORT_UPLOAD_SCRIPT,
  COMPLETE_UPLOAD_SCRIPT,
  SCRIPT_EXIT_CODES,
  UPLOAD_PART_SCRIPT,
  LIST_UPLOADS_SCRIPT,
  START_UPLOAD_SCRIPT,
} from './ssh-far.ts'
import type { SshConnection } from './ssh-link.ts'
import { truncatedTransferError, parseStatOutput, sha256 } from './ssh-object.ts'
import type { PendingUpload, MultipartUpload } from './store.ts'

/** An upload ID consists of the start time in milliseconds and a random suffix. */
const UPLOAD_ID_PATTERN = /^([0-9]{13})-[0-9a-f]{16}$/

/** Multipart uploads. Parts are staged as files on the remote host, then concatenated and linked to the object's path. */
export interface SshUploads {
  start(key: string): Promise<MultipartUpload>
  pending(prefix: string): AsyncIterable<PendingUpload>
  abort(id: string): Promise<void>
}

export function createSshUploads(link: SshConnection, store: string): SshUploads {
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
