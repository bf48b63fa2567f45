import type { Origin } from './client.ts'
import type { Contents } from './contents.ts'
import { copiedContents } from './copied-contents.ts'
import { copiesOf } from './copies.ts'
import { packedContents } from './extract.ts'
import type { Point } from './indexed.ts'

/** Selects where a restore reads objects from: the `copyTo` bucket, or the packs in the repository. */
export function contentsOf(origin: Origin, point: Point): Contents {
  const copies = copiesOf(origin, point.manifest)
  return copies ? copiedContents(copies, point) : packedContents(point)
}
