/** Records of recovery sets follow the points that they name: whichever repository is left knows what belongs together. */
import { setRecordSchema } from '../core/sets.ts'
import { readObject, type Store } from '../storage/store.ts'
import { collectInvalidRecords } from './copy-notes.ts'
import { manifestKey } from './keys.ts'
import { type CatalogContext, misplacedRecordError, parseSignedRecord } from './records.ts'
import { SETS_PREFIX } from './sets.ts'

/**
 * Copies the recovery set records that refer to a replicated recovery point of the source, so that any surviving repository can describe
 * the set. Returns an error message for each invalid record that was skipped.
 */
export async function replicateSets(
  { store, verifier }: Pick<CatalogContext, 'store' | 'verifier'>,
  to: Store,
  source: string,
): Promise<string[]> {
  const existingKeys = new Set<string>()
  for await (const { key } of to.list(SETS_PREFIX)) existingKeys.add(key)
  const problems: string[] = []
  for await (const { key } of store.list(SETS_PREFIX)) {
    if (existingKeys.has(key)) continue
    const replicateRecord = async () => {
      const bytes = await readObject(store, key)
      const { record } = parseSignedRecord(verifier, setRecordSchema, key, bytes)
      if (key !== `${SETS_PREFIX}${record.id}.json`) throw misplacedRecordError(key, `it is the record of ${record.id}`)
      const id = record.members.find((member) => member.source === source)?.id
      if (id !== undefined && (await to.head(manifestKey(source, id)))) await to.put(key, bytes, { ifAbsent: true })
      return []
    }
    problems.push(...(await collectInvalidRecords(replicateRecord)))
  }
  return problems
}
