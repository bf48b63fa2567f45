/** Writes or copies an S3 object part by part, in one multipart upload that is aborted on failure. */
import {
  AbortMultipartUploadCommand,
  CompleteMultipartUploadCommand,
  type CompleteMultipartUploadCommandInput,
  type CompleteMultipartUploadCommandOutput,
  type CompletedPart,
  CreateMultipartUploadCommand,
  type CreateMultipartUploadCommandInput,
  type S3Client,
  UploadPartCopyCommand,
} from '@aws-sdk/client-s3'

/** The S3 limit on the number of parts in one upload. */
export const MAX_S3_PARTS = 10_000

/**
 * Default part size for server-side copies. S3 can copy 5 GB in one request, but such a request could exceed the idle
 * timeout.
 */
export const COPY_PART_BYTES = 512 * 1024 * 1024

/** The destination of a multipart upload, and how its requests are sent. */
export interface MultipartOptions {
  client: S3Client
  /** The bucket, key and metadata of the object to create. */
  create: CreateMultipartUploadCommandInput
  /** Size and checksum of the whole object, if known. */
  complete?: Pick<CompleteMultipartUploadCommandInput, 'ChecksumType' | 'MpuObjectSize' | 'ChecksumCRC32'>
  signal: AbortSignal | undefined
  /** Wraps each request, for example with retries. `action` describes the request, such as `copy part 3 of`. */
  call?<T>(action: string, request: () => Promise<T>): Promise<T>
}

interface MultipartCopyOptions extends MultipartOptions {
  source: { CopySource: string; CopySourceIfMatch?: string | undefined }
  size: number
  /** The size of each part in bytes. A larger size is used if the copy would exceed S3's limit of 10,000 parts. */
  partBytes: number
  /** Called with the size of each copied part. */
  onBytes?(bytes: number): void
}

/** Returns the URL-encoded `CopySource` value for an object or one of its versions. */
export function formatCopySource(bucket: string, key: string, version?: string): string {
  const path = `${bucket}/${key.split('/').map(encodeURIComponent).join('/')}`
  return version === undefined ? path : `${path}?versionId=${encodeURIComponent(version)}`
}

/**
 * Runs a multipart upload, whose parts the callback `sendParts` sends. On failure, aborts the upload and rethrows the
 * error.
 */
export async function runMultipartUpload(
  { client, create, complete, signal, call = (_, request) => request() }: MultipartOptions,
  sendParts: (
    upload: Pick<CompleteMultipartUploadCommandInput, 'Bucket' | 'Key' | 'UploadId'>,
  ) => Promise<CompletedPart[]>,
): Promise<CompleteMultipartUploadCommandOutput> {
  const { UploadId } = await call('start an upload of', () =>
    client.send(new CreateMultipartUploadCommand(create), { abortSignal: signal }),
  )
  const upload = { Bucket: create.Bucket, Key: create.Key, UploadId }
  try {
    const command = new CompleteMultipartUploadCommand({
      ...upload,
      ...complete,
      MultipartUpload: { Parts: await sendParts(upload) },
    })
    return await call('complete', () => client.send(command))
  } catch (error) {
    // The parts of an incomplete upload are billed until it is aborted.
    await client.send(new AbortMultipartUploadCommand(upload)).catch(() => {})
    throw error
  }
}

/** Copies an object part by part within S3. */
export function copyInParts(copy: MultipartCopyOptions): Promise<CompleteMultipartUploadCommandOutput> {
  const { client, source, size, partBytes, signal, call = (_, request) => request(), onBytes } = copy
  return runMultipartUpload(copy, async (upload) => {
    const parts: CompletedPart[] = []
    const step = Math.max(partBytes, Math.ceil(size / MAX_S3_PARTS))
    for (let from = 0; from < size; from += step) {
      const PartNumber = parts.length + 1
      const to = Math.min(from + step, size)
      const command = new UploadPartCopyCommand({
        ...upload,
        ...source,
        PartNumber,
        CopySourceRange: `bytes=${from}-${to - 1}`,
      })
      const response = await call(`copy part ${PartNumber} of`, () => client.send(command, { abortSignal: signal }))
      const { ETag, ChecksumCRC32 } = response.CopyPartResult ?? {}
      parts.push({ PartNumber, ETag, ...(ChecksumCRC32 && { ChecksumCRC32 }) })
      onBytes?.(to - from)
    }
    return parts
  })
}
