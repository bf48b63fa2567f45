/** Configures the AWS S3 client, adapts its requests to the features of S3-compatible stores, and translates its errors. */
import { readFileSync } from 'node:fs'
import { S3Client } from '@aws-sdk/client-s3'
import { HoldfastError, messageOf } from '../core/errors.ts'

export interface S3Options {
  bucket: string
  region: string
  endpoint?: string
  prefix: string
  caFile?: string
  /** If absent, the SDK uses its default chain: environment, profile, instance role. */
  credentials?: { accessKeyId: string; secretAccessKey: string }
  storageClass?: string
  /** If false, no checksum headers are sent, and the request signature covers the data instead. True by default. */
  checksums?: boolean
  /** `native` sends `If-None-Match`, `emulated` checks before and after a create-only write, and `auto`, the default, does both. */
  conditionalWrites?: 'auto' | 'native' | 'emulated'
  /** Number of concurrent part uploads; 4 by default. The pool has 12 more sockets for small requests. */
  uploads?: number
  /** Socket idle timeout; 60 s by default. */
  idleMs?: number
  /** Larger objects change their storage class in parts of this size; 512 MiB by default. */
  copyPartBytes?: number
}

const CONNECT_MS = 10_000
const IDLE_MS = 60_000

/**
 * Creates an S3 client with connection and idle timeouts. The SDK's own retries and automatic checksums are disabled.
 *
 * @throws CONFIG_INVALID if `caFile` cannot be read.
 */
export function createS3Client(options: S3Options): S3Client {
  const agent = { keepAlive: true, maxSockets: (options.uploads ?? 4) + 12 }
  const client = new S3Client({
    region: options.region,
    ...(options.endpoint ? { endpoint: options.endpoint, forcePathStyle: true } : {}),
    ...(options.credentials ? { credentials: options.credentials } : {}),
    maxAttempts: 1,
    expectContinueHeader: false,
    requestChecksumCalculation: 'WHEN_REQUIRED',
    responseChecksumValidation: 'WHEN_REQUIRED',
    requestHandler: {
      connectionTimeout: CONNECT_MS,
      socketTimeout: options.idleMs ?? IDLE_MS,
      httpAgent: agent,
      httpsAgent: { ...agent, ...(options.caFile ? { ca: readCa(options.caFile) } : {}) },
    },
  })
  if (hasUnsignedParts(options)) leaveBodiesUnsigned(client)
  return client
}

/** True if the signature of a part omits its data, which requires both TLS and a checksum. */
export const hasUnsignedParts = ({ endpoint, checksums }: Pick<S3Options, 'endpoint' | 'checksums'>): boolean =>
  checksums !== false && (!endpoint || endpoint.startsWith('https:'))

/**
 * Omits part data from request signatures. TLS and the CRC32 already protect it, and SHA-256 would cost more CPU than BLAKE3 and CRC32
 * together.
 */
function leaveBodiesUnsigned(client: S3Client): void {
  client.middlewareStack.add(
    (next, context) => (args) => {
      const { request } = args as { request?: { headers?: Record<string, string> } }
      if (context.commandName === 'UploadPartCommand' && request?.headers) request.headers['x-amz-content-sha256'] = 'UNSIGNED-PAYLOAD'
      return next(args)
    },
    { step: 'build', name: 'leaveBodiesUnsigned', priority: 'low' },
  )
}

function readCa(file: string): Buffer {
  try {
    return readFileSync(file)
  } catch (error) {
    throw new HoldfastError('CONFIG_INVALID', `Cannot read caFile ${file}: ${messageOf(error)}`, { object: file, cause: error })
  }
}
