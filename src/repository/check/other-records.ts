/** Checks the signed records outside recovery points and WAL archives, such as recovery sets and the audit log. */
import { AUDIT_SCOPE, SETS_SCOPE } from '../../contract/expected-records.ts'
import { errors } from '../../core/errors.ts'
import { defineRecord } from '../../core/records/schemas.ts'
import { forEachConcurrently } from '../../util/concurrency/parallel.ts'
import { isHomeOfChain, readLink } from '../catalog/audit-log.ts'
import {
  AUDIT_ROOT,
  auditRecordKey,
  CHECKS_PREFIX,
  DELETIONS_ROOT,
  INVENTORIES_ROOT,
  isCatalogKey,
  KITS_PREFIX,
  parseAuditKey,
  PROMOTIONS_ROOT,
  SETS_PREFIX,
  TAKEOVERS_PREFIX,
} from '../catalog/layout.ts'
import { readSet } from '../catalog/set-records.ts'
import { type CatalogReadContext, readRecord } from '../catalog/signed-records.ts'
import { type CheckedRecord, type FoundDamage, type Inspection, omitDeletedRecords } from './inspection.ts'

interface RecordFolder {
  prefix: string
  read(context: CatalogReadContext, key: string): Promise<unknown>
  /** The scope of the deletion records that can name these records. */
  scope?: string
  /** True if the folder gains records with each backup, and is never pruned. They are read in rotation, like data. */
  isLog?: true
}

const readAs = (type: string): RecordFolder['read'] => {
  const schema = defineRecord(type, {})
  return (context, key) => readRecord(context, schema, key)
}

const FOLDERS: RecordFolder[] = [
  { prefix: SETS_PREFIX, read: readSet, scope: SETS_SCOPE },
  { prefix: AUDIT_ROOT, read: readAuditRecord, scope: AUDIT_SCOPE, isLog: true },
  { prefix: DELETIONS_ROOT, read: readAs('deletion'), isLog: true },
  { prefix: INVENTORIES_ROOT, read: readAs('databases') },
  { prefix: KITS_PREFIX, read: readAs('kit') },
  { prefix: TAKEOVERS_PREFIX, read: readAs('takeover') },
  { prefix: PROMOTIONS_ROOT, read: readAs('promotion') },
  { prefix: CHECKS_PREFIX, read: readAs('check') },
]

const CONCURRENCY = 16
/** The audit records of one gap that a pass reports. A repair continues with the next ones. */
const MAX_GAP_RECORDS = 1_000

/** Validates the records, and finds gaps in the audit log. `audit verify` also compares the links of its chains. */
export async function checkOtherRecords(inspection: Inspection): Promise<FoundDamage[]> {
  const all: FoundDamage[][] = []
  for (const folder of FOLDERS) {
    const { prefix, read, scope } = folder
    const damage: FoundDamage[] = []
    await forEachConcurrently(listDueKeys(inspection, folder), CONCURRENCY, async (key) => {
      const deletion = scope === undefined ? undefined : { scope, key: key.slice(prefix.length) }
      const target: CheckedRecord = { key, deletion, validate: (context) => read(context, key).then(() => []) }
      const fault = await inspection.checkRecord(key, () => read(inspection, key))
      if (fault) damage.push({ ...fault, target, points: [], isNeeded: scope === SETS_SCOPE })
    })
    all.push(scope === undefined ? damage : await omitDeletedRecords(inspection.catalog, scope, damage))
  }
  return all.flat()
}

/** Yields the keys to read: listed keys that are due, and expected keys that are missing from the listing. */
async function* listDueKeys(
  { store, catalog, repositoryId, isDue }: Inspection,
  { prefix, scope, isLog }: RecordFolder,
) {
  const lost = new Set<string>()
  if (scope === SETS_SCOPE) for (const key of await catalog.findMissingSets()) lost.add(prefix + key)
  if (scope === AUDIT_SCOPE) for (const key of await catalog.findMissingAuditRecords()) lost.add(prefix + key)

  let previous: ReturnType<typeof parseAuditKey>
  for await (const { key } of store.list(prefix)) {
    if (!isCatalogKey(key)) continue
    if (!isLog || isDue(key)) yield key

    // The copy of a chain may still be catching up.
    const position = parseAuditKey(key)
    if (position && position.writer === previous?.writer && isHomeOfChain(repositoryId, position.writer)) {
      const end = Math.min(position.number, previous.number + MAX_GAP_RECORDS)
      for (let number = previous.number + 1; number < end; number++) lost.add(auditRecordKey(position.writer, number))
    }
    previous = position
  }
  yield* lost
}

async function readAuditRecord(context: CatalogReadContext, key: string): Promise<void> {
  const { writer = '', number = 0 } = parseAuditKey(key) ?? {}
  const { problem, needsUpgrade } = await readLink(context, writer, number)
  if (problem) throw (needsUpgrade ? errors.upgradeRequired : errors.integrity)(problem, { object: key })
}
