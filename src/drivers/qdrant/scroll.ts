/** Reads, samples, digests and compares the points of a Qdrant collection, with bounded memory use. */
import { createUnorderedDigest } from '../common/unordered-digest.ts'
import { canonicalJson, type QdrantPoint, type QdrantPointId, normalizePoint } from './canonical.ts'
import type { QdrantServer } from './server.ts'

export interface ScrollOptions {
  collection: string
  batchSize: number
  onPoints?(points: number): void
}

/** Order-independent digests of a collection's points. */
export interface CollectionContent {
  points: number
  /** Digest of IDs and payloads. `vectors` is separate because another server version may round vectors differently. */
  payloads: string
  vectors: string
}

/** Target size of one scroll response. */
const PAGE_BYTES = 8 * 1024 * 1024
const FIRST_PAGE = 16

export async function* scrollPoints(server: QdrantServer, { collection, batchSize, onPoints }: ScrollOptions): AsyncGenerator<QdrantPoint> {
  let limit = Math.min(batchSize, FIRST_PAGE)
  let offset: QdrantPointId | undefined
  let seen = 0
  do {
    const page = await readPage(server, collection, { limit, offset })
    yield* page.points
    seen += page.points.length
    onPoints?.(seen)
    offset = page.next
    limit = Math.max(1, Math.min(batchSize, limit * 8, Math.floor(PAGE_BYTES / estimatePointBytes(page.points))))
  } while (offset !== undefined)
}

/** Estimates the average point size from every eighth point, to size the next page. Points range from a few bytes to megabytes. */
function estimatePointBytes(points: readonly QdrantPoint[]): number {
  const some = points.filter((_, place) => place % 8 === 0)
  return some.reduce((sum, point) => sum + canonicalJson(point).length, 1) / Math.max(1, some.length)
}

/** Reads one page of points starting at `offset`. Numeric IDs sort before UUIDs. */
async function readPage(
  server: QdrantServer,
  collection_name: string,
  { limit, offset }: { limit: number; offset: QdrantPointId | undefined },
): Promise<{ points: QdrantPoint[]; next: QdrantPointId | undefined }> {
  const found = await server.ask(`the points of ${collection_name}`, (api, init) =>
    api.scrollPoints(
      { collection_name, limit, with_payload: true, with_vector: true, ...(offset !== undefined && { offset: offset as string }) },
      init,
    ),
  )
  return { points: found.points.map(normalizePoint), next: (found.next_page_offset ?? undefined) as QdrantPointId | undefined }
}

export async function pointsById(server: QdrantServer, collection_name: string, ids: readonly QdrantPointId[]): Promise<QdrantPoint[]> {
  if (ids.length === 0) return []
  const found = await server.ask(`points of ${collection_name}`, (api, init) =>
    api.getPoints({ collection_name, ids: ids as string[], with_payload: true, with_vector: true }, init),
  )
  return found.map(normalizePoint)
}

export interface ContentDigest {
  add(point: QdrantPoint): void
  content(): CollectionContent
}

export function createContentDigest(): ContentDigest {
  const payloads = createUnorderedDigest()
  const vectors = createUnorderedDigest()
  let points = 0
  return {
    add({ vector, ...rest }) {
      points += 1
      payloads.add(canonicalJson(rest))
      vectors.add(canonicalJson({ id: rest.id, vector }))
    },
    content: () => ({ points, payloads: payloads.hex(), vectors: vectors.hex() }),
  }
}

export async function digestCollection(server: QdrantServer, options: ScrollOptions): Promise<CollectionContent> {
  const digest = createContentDigest()
  for await (const point of scrollPoints(server, options)) digest.add(point)
  return digest.content()
}
