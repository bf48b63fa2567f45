/** Restores a bucket recovery point to a local directory, as an index and one file per object, and defines that directory's layout. */
import { createWriteStream } from 'node:fs'
import { appendFile, mkdir, statfs } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { pipeline } from 'node:stream/promises'
import { HoldfastError } from '../../core/errors.ts'
import { shellWord } from '../../core/shell.ts'
import { orCancelled } from '../common/cancelled.ts'
import { makeOwnFolder, removeOwnFolder } from '../common/own-folder.ts'
import type { Restored, RestoreChoice } from '../driver.ts'
import type { Origin } from './client.ts'
import type { Contents } from './contents.ts'
import { contentsOf } from './contents-of.ts'
import { type Entry, lineOf } from './entries.ts'
import { type Copies, copiesOf } from './copies.ts'
import { entriesIn, fetchIndex, type Point } from './indexed.ts'
import { indexIn, objectsIn, pathOf } from './places.ts'
import { type Picks, picksOf } from './selection.ts'

interface Beside {
  dir: string
  /** False for a verification, which checks objects in a `copyTo` bucket without downloading them to disk. */
  promote: boolean
  choice?: RestoreChoice
}

export async function restoreScratch(origin: Origin, point: Point, { dir, promote, choice = {} }: Beside): Promise<Restored> {
  const { manifest, context } = point
  if (choice.into !== undefined || choice.mode !== undefined)
    throw new HoldfastError('INPUT_INVALID', 'Cannot use --into or --mode here: without --in-place, a bucket is restored to a new folder', {
      object: choice.into ?? choice.mode ?? dir,
      next: 'leave them out, or add --in-place',
    })
  try {
    await makeOwnFolder(dir)
    const copies = promote ? undefined : copiesOf(origin, point.manifest)
    if (copies) return await onlyIndex(point, copies, dir)
    const bytes = await fill(contentsOf(origin, point), dir, choice)
    context.signal.throwIfAborted()
    const objects = objectsIn(dir)
    return {
      target: { kind: 'scratch', dir, connection: objects, database: manifest.source, connect: `ls -la ${shellWord(objects)}` },
      bytes,
    }
  } catch (error) {
    await removeOwnFolder(dir)
    throw orCancelled(error, context.signal, `the restore into ${dir}`, dir)
  }
}

async function onlyIndex(point: Point, { origin: { config }, below }: Copies, dir: string): Promise<Restored> {
  await fetchIndex(point, indexIn(dir))
  const connection = `s3://${config.bucket}/${below}`
  return {
    target: { kind: 'scratch', dir, connection, database: point.manifest.source, connect: `less ${shellWord(indexIn(dir))}` },
    bytes: 0,
  }
}

async function fill(contents: Contents, dir: string, { parts }: RestoreChoice): Promise<number> {
  const whole = `${indexIn(dir)}.whole`
  await contents.fetchIndex(whole)
  const picks = picksOf(parts)
  const bytes = await requireSpace(dir, whole, picks)
  await mkdir(objectsIn(dir), { mode: 0o700 })
  /** Also writes the selected entries to the local index, which is the only record of their metadata and tags. */
  async function* chosen(): AsyncGenerator<Entry> {
    const lines: string[] = []
    const flush = () => appendFile(indexIn(dir), lines.splice(0).join(''))
    for await (const entry of entriesIn(whole)) {
      if (!picks.takes(entry.key)) continue
      lines.push(lineOf(entry))
      if (lines.length >= 1000) await flush()
      yield entry
    }
    await flush()
  }
  await contents.extract(join(dir, 'lists'), chosen(), (entry, body) => writeObject(join(objectsIn(dir), pathOf(entry.key)), body))
  return bytes
}

async function writeObject(path: string, body: AsyncIterable<Buffer>): Promise<void> {
  await mkdir(dirname(path), { recursive: true, mode: 0o700 })
  await pipeline(body, createWriteStream(path, { flags: 'wx', mode: 0o600 }))
}

/** Returns the total size of the selected objects in bytes. Throws SPACE_SHORT if they do not fit. */
async function requireSpace(dir: string, index: string, picks: Picks): Promise<number> {
  let [files, bytes] = [0, 0]
  for await (const { key, size } of entriesIn(index)) if (picks.takes(key)) [files, bytes] = [files + 1, bytes + size]
  picks.requireAll()
  const { bavail, bsize } = await statfs(dir)
  const [free, wanted] = [bavail * bsize, bytes + files * 4096]
  if (free >= wanted) return bytes
  throw new HoldfastError('SPACE_SHORT', `Cannot restore into ${dir}: it has ${free} bytes free, and the objects may need ${wanted}`, {
    object: dir,
  })
}
