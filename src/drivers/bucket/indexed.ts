import { createReadStream } from 'node:fs'
import { rm } from 'node:fs/promises'
import type { Readable } from 'node:stream'
import { HoldfastError } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import type { ArtifactSource, DriverContext } from '../driver.ts'
import { type ObjectIndexEntry, parseIndex, type BucketObjectInfo } from './entries.ts'

export const INDEX_PART = 'index'

export interface BucketRestoreInput {
  manifest: Manifest
  source: ArtifactSource
  context: DriverContext
}

export async function fetchIndex({ manifest, source }: BucketRestoreInput, path: string): Promise<void> {
  await rm(path, { force: true })
  await source.toFile(getIndexArtifact(manifest), path)
}

export const readIndex = ({ manifest, source }: BucketRestoreInput): Promise<Readable> => source.read(getIndexArtifact(manifest))

function getIndexArtifact(manifest: Manifest): Artifact {
  const index = manifest.artifacts.find(({ part }) => part === INDEX_PART)
  if (!index) throw corruptPointError(manifest, 'names no index')
  return index
}

export const readIndexFile = <T extends BucketObjectInfo = ObjectIndexEntry>(path: string): AsyncGenerator<T> =>
  parseIndex<T>(createReadStream(path, { highWaterMark: 256 * 1024 }))

export function corruptPointError({ source, id }: Manifest, what: string): HoldfastError {
  return new HoldfastError('INTEGRITY', `the recovery point ${id} ${what}`, { object: `${source}/${id}` })
}
