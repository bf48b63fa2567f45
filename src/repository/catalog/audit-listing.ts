/** Lists the records of the audit log without reading them: all, or only the newest ones of each chain. */
import { listObjects, type ObjectInfo } from '../stores/store.ts'
import type { AuditKey } from './audit-log.ts'
import { AUDIT_ROOT, auditRecordKey, parseAuditKey } from './layout.ts'
import type { CachingContext } from './memory-cache.ts'

/** The search for the end of a chain stops within this many records of it, which one page of a listing covers. */
const SEARCH_PRECISION = 400

/**
 * Lists the records of all writers. Each writer's records are listed newest first.
 *
 * @param newest - The maximum number of records of each chain. In object storage, the requests then
 *   depend on the number of long chains, and not on their length.
 */
export async function listAuditKeys(context: CachingContext, newest = Number.POSITIVE_INFINITY): Promise<AuditKey[]> {
  const keys: AuditKey[] = []
  for (const { key, modified } of (await listChainEnds(context, newest)).reverse()) {
    const position = parseAuditKey(key)
    if (!position) continue
    // Copying a repository can change modification times, which must not reorder a chain.
    const successor = keys.at(-1)
    const storedAt = Math.min(
      modified.getTime(),
      successor?.writer === position.writer ? successor.storedAt : Number.POSITIVE_INFINITY,
    )
    keys.push({ ...position, storedAt })
  }
  return [...Map.groupBy(keys, ({ writer }) => writer).values()].flatMap((chain) => chain.slice(0, newest))
}

/** Lists the audit log in key order, and skips the middle of long chains. */
async function listChainEnds(context: CachingContext, newest: number): Promise<ObjectInfo[]> {
  const { store } = context
  if (!store.listPage || !Number.isFinite(newest)) return listObjects(store, AUDIT_ROOT)
  const pages: ObjectInfo[][] = []
  for (let after: string | undefined; ; ) {
    const { objects, isLast } = await store.listPage(AUDIT_ROOT, after)
    pages.push(objects)
    after = objects.at(-1)?.key
    if (isLast || after === undefined) return pages.flat()

    const { writer, number = 0 } = parseAuditKey(after) ?? {}
    if (writer === undefined) continue
    const skipTo = (await findLateRecord(context, writer, number)) - newest
    if (skipTo > number) after = auditRecordKey(writer, skipTo)
  }
}

/**
 * Returns the number of a record near the end of a chain, by an exponential search from the record `from`. A gap can
 * end the search early, which only makes the listing longer.
 */
async function findLateRecord({ store, cache }: CachingContext, writer: string, from: number): Promise<number> {
  const exists = async (number: number) => (await store.head(auditRecordKey(writer, number))) !== undefined
  const remembered = cache?.lateAuditRecords.get(writer) ?? 0
  let found = remembered > from && (await exists(remembered)) ? remembered : from

  let step = SEARCH_PRECISION
  for (; await exists(found + step); step *= 2) found += step
  for (step /= 2; step >= SEARCH_PRECISION; step /= 2) if (await exists(found + step)) found += step
  cache?.lateAuditRecords.set(writer, found)
  return found
}
