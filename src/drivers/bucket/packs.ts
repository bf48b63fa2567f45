/** Concatenates objects into packs (artifacts of roughly equal size), with a checkpoint after each pack so that a retry can resume. */
import { Blake3Hasher } from '@napi-rs/blake-hash'
import type { Artifact } from '../../core/records.ts'
import type { ArtifactSink } from '../driver.ts'
import type { CheckpointWriter } from './earlier.ts'
import type { PackedEntry } from './entries.ts'
import { openPart, type PartWriter } from './part-writer.ts'
import { readCheckedBody, type OpenObject } from './read-object.ts'

export interface PackWriter {
  /** The completed packs. After `end`, this includes the last one. */
  artifacts: Artifact[]
  add(object: OpenObject): Promise<PackedEntry>
  end(): Promise<void>
  abandon(why: unknown): Promise<void>
}

export interface PackWriterOptions {
  /** ID of the recovery point. It is part of each pack name, because later recovery points list reused packs along with their own. */
  id: string
  packBytes: number
  /** Number of packs from earlier attempts. Numbering continues after it. */
  before: number
  keeper: CheckpointWriter
}

export function createPackWriter(sink: ArtifactSink, { id, packBytes, before, keeper }: PackWriterOptions): PackWriter {
  const artifacts: Artifact[] = []
  let open: { name: string; writer: PartWriter; bytes: number } | undefined
  let number = before
  const close = async () => {
    const ending = open?.writer
    if (!ending) return
    const pack = await ending.end()
    open = undefined
    artifacts.push(pack)
    await keeper.close(pack)
  }
  return {
    artifacts,
    async add(object) {
      // An object larger than `packBytes` gets its own pack, so it can be restored without reading other objects.
      if (open && open.bytes > 0 && open.bytes + object.facts.size > packBytes) await close()
      if (!open) {
        number += 1
        const name = `pack-${id}-${String(number).padStart(6, '0')}`
        open = { name, writer: openPart(sink, name, 'pack'), bytes: 0 }
      }
      const { name: pack, bytes: offset, writer } = open
      const blake3 = await appendAndHash(object, writer)
      open.bytes += object.facts.size
      const entry = { ...object.facts, pack, offset, blake3 }
      await keeper.add(entry)
      return entry
    },
    end: close,
    async abandon(why) {
      await open?.writer.abandon(why)
      await keeper.abandon(why)
    },
  }
}

async function appendAndHash(object: OpenObject, writer: PartWriter): Promise<string> {
  const content = new Blake3Hasher()
  for await (const chunk of readCheckedBody(object)) {
    content.update(chunk)
    await writer.write(chunk)
  }
  return content.digest('hex')
}
