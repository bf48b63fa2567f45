/** Copies an S3 object on the server side with a multipart upload. */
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

export interface MultipartCopyOptions {
  client: S3Client
  /** The destination and its metadata. */
  create: CreateMultipartUploadCommandInput
  source: { CopySource: string; CopySourceIfMatch?: string | undefined }
  size: number
  /** Part size. It is increased if the copy would exceed `MAX_S3_PARTS`. */
  partBytes: number
  /** Size and checksum of the whole object, if known. */
  complete?: Pick<CompleteMultipartUploadCommandInput, 'ChecksumType' | 'MpuObjectSize' | 'ChecksumCRC32'>
  signal: AbortSignal | undefined
  /** Wraps each request, for example with retries. `what` describes the request, such as `copy part 3 of`. */
  call?<T>(what: string, ask: () => Promise<T>): Promise<T>
  /** Called with the size of each copied part. */
  onBytes?(bytes: number): void
}

/** Returns the URL-encoded `CopySource` value for an object or one of its versions. */
export function formatCopySource(bucket: string, key: string, version?: string): string {
  const path = `${bucket}/${key.split('/').map(encodeURIComponent).join('/')}`
  return version === undefined ? path : `${path}?versionId=${encodeURIComponent(version)}`
}

/** Copies an object part by part within S3. On failure, it aborts the upload and rethrows the error. */
export async function copyInParts(copy: MultipartCopyOptions): Promise<CompleteMultipartUploadCommandOutput> {
  const { client, create, source, size, partBytes, complete, signal, call = (_, ask) => ask(), onBytes } = copy
  const aborting = { abortSignal: signal }
  const { UploadId } = await call('start an upload of', () => client.send(new CreateMultipartUploadCommand(create), aborting))
  const upload = { Bucket: create.Bucket, Key: create.Key, UploadId }
  try {
    const Parts: CompletedPart[] = []
    const step = Math.max(partBytes, Math.ceil(size / MAX_S3_PARTS))
    for (let from = 0; from < size; from += step) {
      const PartNumber = Parts.length + 1
      const to = Math.min(from + step, size)
      const part = { ...upload, ...source, PartNumber, CopySourceRange: `bytes=${from}-${to - 1}` }
      const answer = await call(`copy part ${PartNumber} of`, () => client.send(new UploadPartCopyCommand(part), aborting))
      const { ETag, ChecksumCRC32 } = answer.CopyPartResult ?? {}
      Parts.push({ PartNumber, ETag, ...(ChecksumCRC32 && { ChecksumCRC32 }) })
      onBytes?.(to - from)
    }
    const whole = new CompleteMultipartUploadCommand({ ...upload, ...complete, MultipartUpload: { Parts } })
    return await call('complete', () => client.send(whole))
  } catch (error) {
    // The parts of an incomplete upload are billed until it is aborted.
    await client.send(new AbortMultipartUploadCommand(upload)).catch(() => {})
    throw error
  }
}
