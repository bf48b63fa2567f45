/**
 * Compares each repository with the records that Temporal expects in it, for the status, `audit verify` and
 * `accept missing-records`.
 */
import type { Client } from '@temporalio/client'
import { listSourceRepositories } from '../../config/lookup.ts'
import type { Config } from '../../config/schema.ts'
import { AUDIT_SCOPE, MAX_EXPECTED_RECORDS, type MissingRecords, SETS_SCOPE } from '../../contract/expected-records.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import type { Catalog, CatalogProvider } from '../../repository/catalog/catalog.ts'
import type { RecordWitness } from '../../repository/catalog/signed-records.ts'
import { createRecordWitness } from '../../temporal/record-witness.ts'
import { createKeyedCache } from '../../util/concurrency/cache.ts'
import { getCapabilities } from '../../repository/stores/registry.ts'

const MINUTE_MS = 60_000
/** The time between two checks of the audit log in a bucket, per chain. It limits the requests at rest. */
const MINUTES_PER_CHAIN = 5
/** The time between two checks of the recovery sets in a bucket. */
const MINUTES_FOR_SETS = 20
/** The time between two diagnoses of the same loss. */
const MINUTES_FOR_DIAGNOSIS = 20

/**
 * Returns a function that finds the missing records of a repository. It starts from the catalog's latest listing, and
 * lists a source again only if that differs from the expected records. Records that Temporal does not know yet become
 * expected, as after `repository attach`.
 *
 * The function throws TEMPORAL_UNREACHABLE, or the error of the store.
 */
export function createMissingRecordFinder({ catalog: open }: CatalogProvider, config: Config) {
  const cached = createKeyedCache<string[]>()
  const diagnoses = createKeyedCache<MissingRecords[]>()
  return async (connect: () => Promise<Client>, repository: string): Promise<MissingRecords[]> => {
    const { id } = config.repositories[repository] ?? {}
    const isMetered = getCapabilities(config.repositories[repository]).isObjectStorage
    if (!id) return []
    const catalog = await open(repository)
    const witness = createRecordWitness(await connect(), id)
    const sources = Object.entries(config.sources).filter(([, source]) =>
      listSourceRepositories(source).includes(repository),
    )
    const found = await mapConcurrently([...sources.map(([name]) => name), SETS_SCOPE, AUDIT_SCOPE], async (scope) => {
      const expected = await witness.read(scope)
      const once = (state: unknown, minutes: number, check: () => Promise<string[]>) =>
        cached(`${repository}/${scope}`, `${state} ${Math.floor(Date.now() / MINUTE_MS / minutes)}`, check)
      if (scope === SETS_SCOPE)
        return {
          repository,
          scope,
          keys: await once('', isMetered ? MINUTES_FOR_SETS : 1, () => catalog.findMissingSets(expected)),
        }
      if (scope === AUDIT_SCOPE) {
        const minutes = isMetered ? MINUTES_PER_CHAIN * Object.keys(expected).length : 1
        return { repository, scope, keys: await once('', minutes, () => catalog.findMissingAuditRecords(expected)) }
      }
      const { absent, unknown } = compare(catalog, scope, Object.keys(expected))
      // Repeating the comparison cannot help a process that may not write to Temporal.
      const minutes = absent.length > 0 ? 1 : Number.POSITIVE_INFINITY
      const differences = [...absent, ...unknown]
      const keys =
        differences.length > 0
          ? await once(differences, minutes, () => reconcile(catalog, witness, scope, Object.keys(expected)))
          : []
      return { repository, scope, keys }
    })
    const missing = found.filter(({ keys }) => keys.length > 0)
    if (missing.length === 0) return []
    const state = `${JSON.stringify(missing)} ${Math.floor(Date.now() / MINUTE_MS / MINUTES_FOR_DIAGNOSIS)}`
    return diagnoses(repository, state, () => catalog.diagnoseLoss(missing))
  }
}

function compare(catalog: Catalog, source: string, expected: string[]) {
  const present = catalog.recallRecordKeys(source)
  return {
    absent: [...new Set(expected).difference(new Set(present))].sort(),
    unknown: [...new Set(present.slice(-MAX_EXPECTED_RECORDS)).difference(new Set(expected))],
  }
}

/** Lists a source again, tells the witness of new and deleted records, and returns the missing keys. */
async function reconcile(
  catalog: Catalog,
  witness: RecordWitness,
  source: string,
  expected: string[],
): Promise<string[]> {
  await catalog.scan(source)
  const { absent, unknown } = compare(catalog, source, expected)
  const missing = await catalog.omitDeleted(source, absent)
  const deleted = [...new Set(absent).difference(new Set(missing))]
  const change = [...unknown.map((key) => [key, '1']), ...deleted.map((key) => [key, ''])]
  if (change.length > 0) await witness.change(source, Object.fromEntries(change))
  return missing
}
