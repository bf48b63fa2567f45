/**
 * Stores a file that is never modified as one object, or reuses the object of an earlier backup. The file is not cut
 * into chunks, so zstd can read it directly, which saves a third of the CPU time.
 */
import { open, stat } from 'node:fs/promises'
import { errors } from '../../core/errors.ts'
import type { Artifact } from '../../core/records/schemas.ts'
import { digestOfFile } from '../../util/filesystem/digest.ts'
import { runAllOrStop } from '../../util/concurrency/parallel.ts'
import type { Deltas } from './chunk-writer.ts'
import { createDigest } from './chunk-cutter.ts'
import { isCompressible, SAMPLE_BYTES } from './segment-uploader.ts'

export interface ImmutableFile extends Pick<Artifact, 'part' | 'role' | 'required'> {
  file: string
  /** A string that changes if the file is replaced. A file whose identity the chain has is not read. */
  identity: string
}

/**
 * Returns an object of the chain if it has the same identity or content, and otherwise calls `upload`.
 *
 * @throws INTEGRITY if the file is modified meanwhile.
 */
export async function storeImmutableFile(
  { file, identity, ...part }: ImmutableFile,
  { deltas: { chain, builder } = {}, signal }: { deltas?: Deltas; signal?: AbortSignal },
  upload: (isCompressed: boolean) => Promise<Artifact>,
): Promise<Artifact> {
  const find = (purpose: string, value: string) => {
    const match = chain?.find(createDigest(chain.secret, purpose)(value))
    return match && chain?.locate(match)[0]?.object.stored
  }
  const unchanged = find('file identity', identity)
  if (unchanged) return { ...unchanged, ...part }

  const before = await stat(file)
  // A full backup hashes the file during the upload.
  const digest = chain && (await digestOfFile(file, signal))
  const copied = digest && find('file content', digest)
  if (copied) return { ...copied, ...part }
  const [artifact, contentBlake3] = await runAllOrStop(
    [
      async () => upload(isCompressible(await readSample(file, before.size))),
      async () => digest ?? digestOfFile(file, signal),
    ],
    async () => {},
  )
  const after = await stat(file)
  if (after.size !== before.size || after.mtimeMs !== before.mtimeMs)
    throw errors.integrity(`${file} changed during the backup`, { object: file, next: 'start the backup again' })

  if (builder) {
    // These entries only name the object, so their length is not used.
    const entries = builder.openStream()
    entries.addChunk(createDigest(builder.secret, 'file identity')(identity), 0)
    entries.addChunk(createDigest(builder.secret, 'file content')(contentBlake3), 0)
    entries.objects.push({ key: artifact.key, entries: entries.count })
  }
  return { ...artifact, plainBytes: before.size, contentBlake3 }
}

async function readSample(file: string, size: number): Promise<Buffer> {
  const handle = await open(file)
  const position = Math.max(0, Math.floor((size - SAMPLE_BYTES) / 2))
  const { buffer, bytesRead } = await handle
    .read(Buffer.allocUnsafe(SAMPLE_BYTES), { position })
    .finally(() => handle.close())
  return buffer.subarray(0, bytesRead)
}
