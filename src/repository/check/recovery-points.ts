/**
 * Checks the recovery points of one source. Needs no lock: a deletion is signed first and begins with the manifest, so
 * damage counts only if its manifest still exists afterwards.
 */
import { isDamaged } from '../../core/points/verification-failures.ts'
import { listStoredObjects, type Manifest, type StoredObject } from '../../core/records/schemas.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { holdRecords, keyRotationRecords, verificationRecords } from '../catalog/annotations.ts'
import {
  isWitnessed,
  listSourceObjects,
  manifestKey,
  parsePointKey,
  type PointKey,
  sourcePrefix,
} from '../catalog/layout.ts'
import { readManifest } from '../catalog/manifests.ts'
import { DOWNLOAD_CONCURRENCY } from '../stream/artifact-source.ts'
import { type CheckedRecord, type FoundDamage, type Inspection, omitDeletedRecords } from './inspection.ts'

/** The dependencies that the valid manifests of a source declare. */
interface Dependencies {
  /** The IDs of the recovery points that build on each recovery point. */
  dependents: Map<string, string[]>
  /** Each data object by its key, with the IDs of the recovery points that need it. */
  objects: Map<string, { object: StoredObject; users: string[] }>
}

/** Validates every record of a source, and checks each object that its manifests name once. */
export async function checkRecoveryPoints(inspection: Inspection, source: string): Promise<FoundDamage[]> {
  const { store, catalog, suspects } = inspection
  const marked = new Set((await catalog.listPoints(source)).filter(isDamaged).map(({ id }) => id))
  const lost = (await catalog.findMissingRecords(source, () => true)).map((key) => sourcePrefix(source) + key)
  const listed = new Map((await listSourceObjects(store, source)).objects.map((object) => [object.key, object]))
  const qualify = (ids: string[]) => ids.map((id) => `${source}/${id}`).sort()

  // The manifests name the data objects, and the other manifests that must exist.
  const needs: Dependencies = { dependents: new Map(), objects: new Map() }
  const keys = new Set([...listed.keys(), ...lost, ...(inspection.isRepair ? suspects : [])])
  const faults = await checkRecords(inspection, [...keys], needs)
  const parents = [...needs.dependents.keys()].map((id) => manifestKey(source, id)).filter((key) => !keys.has(key))
  faults.push(...(await checkRecords(inspection, parents, needs)))
  const records = faults.map(({ point: { id, kind }, ...fault }): FoundDamage => {
    const dependents = kind === 'manifest' || kind === 'keys' ? (needs.dependents.get(id) ?? []) : []
    return { ...fault, points: qualify([id, ...dependents]), isNeeded: true }
  })

  // The objects of a recovery point with known damage are always read, to find the damaged ones.
  const checkObject = async ({ object, users }: { object: StoredObject; users: string[] }): Promise<FoundDamage[]> => {
    if (users.some((id) => marked.has(id))) suspects.add(object.key)
    const fault = await inspection.checkObject(object, listed.get(object.key))
    return fault ? [{ ...fault, target: object, points: users, isNeeded: users.length > 0 }] : []
  }
  const objects = (await mapConcurrently([...needs.objects.values()], checkObject, DOWNLOAD_CONCURRENCY)).flat()

  // Retention may have run meanwhile.
  const after = objects.length > 0 ? (await listSourceObjects(store, source)).objects : []
  const published = new Set(after.flatMap(({ id, kind }) => (kind === 'manifest' ? id : [])))
  const remaining = objects
    .map((damage) => ({ ...damage, points: qualify(damage.points.filter((id) => published.has(id))) }))
    .filter(({ target, points }) => points.length > 0 || published.has(parsePointKey(target.key)?.id ?? ''))
  return [...(await omitDeletedRecords(catalog, source, records)), ...remaining]
}

/** Validates the records among `keys`, and adds the dependencies of the valid manifests to `needs`. */
async function checkRecords(inspection: Inspection, keys: string[], needs: Dependencies) {
  const faults = await mapConcurrently(keys, async (key) => {
    const point = parsePointKey(key)
    if (!point || !isWitnessed(point)) return []
    const target = describeRecord(key, point)
    const fault = await inspection.checkRecord(key, async () => {
      if (point.kind !== 'manifest') return target.validate(inspection)
      const { manifest } = await readManifest(inspection, point.source, point.id)
      if (manifest.reference) inspection.counts.external += 1
      return addDependencies(needs, manifest)
    })
    return fault ? [{ ...fault, target, point }] : []
  })
  return faults.flat()
}

function addDependencies({ dependents, objects }: Dependencies, manifest: Manifest): void {
  const { id, parents, chunkIndex } = manifest
  for (const parent of parents) dependents.set(parent, [...(dependents.get(parent) ?? []), id])
  for (const object of listStoredObjects(manifest)) {
    const entry = objects.get(object.key) ?? { object, users: [] as string[] }
    entry.users.push(id)
    objects.set(object.key, entry)
  }
  if (chunkIndex) objects.set(chunkIndex.key, { object: chunkIndex, users: [] })
}

function describeRecord(key: string, { source, id, kind }: PointKey): CheckedRecord {
  return {
    key,
    deletion: { scope: source, key: key.slice(sourcePrefix(source).length) },
    async validate(context) {
      if (kind === 'manifest') return listStoredObjects((await readManifest(context, source, id)).manifest)
      const records = kind === 'hold' ? holdRecords : kind === 'keys' ? keyRotationRecords : verificationRecords
      await records.read(context, source, id, key)
      return []
    },
  }
}
