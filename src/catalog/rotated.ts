/** Points whose keys were rotated: the headers that open their artifacts, and for whom a point opens. */
import type { KeyRotationRecord, Manifest } from '../core/records.ts'
import type { RotatedHeaderLookup } from '../pipeline/under-header.ts'
import { mapConcurrently } from './concurrent.ts'
import { dataPrefix, parsePointKey, rotationsPrefix } from './keys.ts'
import { readManifest } from './manifests.ts'
import { listObjectKeys, listKeyRotations, readKeyRotation } from './notes.ts'
import type { CatalogContext } from './records.ts'

type RotationReadContext = Pick<CatalogContext, 'store' | 'verifier'>
type HeadersByKey = ReadonlyMap<string, string>

/**
 * Creates a lookup for the rotated age headers of artifacts. It reads the annotations of the recovery point that owns the object, lazily
 * and at most once.
 */
export function createRotatedHeaderLookup(context: RotationReadContext): RotatedHeaderLookup {
  const points = new Map<string, Promise<(() => Promise<HeadersByKey>)[]>>()
  return async ({ key }) => {
    const point = parsePointKey(key)
    if (!point) return []
    const prefix = rotationsPrefix(point.source, point.id)
    const notes = points.get(prefix) ?? listHeaderLoaders(context, point, prefix)
    points.set(prefix, notes)
    return (await notes).map((read) => async () => (await read()).get(key))
  }
}

async function listHeaderLoaders(context: RotationReadContext, { source, id }: { source: string; id: string }, prefix: string) {
  const keys = (await listObjectKeys(context, prefix)).reverse()
  return keys.map((key) => {
    let found: Promise<HeadersByKey> | undefined
    return () => (found ??= readKeyRotation(context, source, id, key).then(indexHeaders))
  })
}

const indexHeaders = ({ headers }: KeyRotationRecord): HeadersByKey => new Map(headers.map(({ key, header }) => [key, header]))

/** Returns the recipients that can decrypt a recovery point's own objects: the original recipients and all that key rotations added. */
export function listPointRecipients(
  { encryption }: Pick<Manifest, 'encryption'>,
  notes: readonly Pick<KeyRotationRecord, 'recipients'>[],
): string[] {
  return [...new Set([...encryption.recipients, ...notes.flatMap(({ recipients }) => recipients)])]
}

/** Returns the recipients that can decrypt every artifact, including those shared with parents. Empty if nothing is encrypted. */
export async function findCommonRecipients(context: RotationReadContext, manifest: Manifest): Promise<string[]> {
  const encrypted = manifest.artifacts.filter(({ encryption }) => encryption === 'age')
  const owners = [...new Set(encrypted.flatMap(({ key }) => parsePointKey(key)?.id ?? []))]
  const each = await mapConcurrently(owners, async (id) => {
    const of = id === manifest.id ? manifest : (await readManifest(context, manifest.source, id)).manifest
    return listPointRecipients(of, await listKeyRotations(context, manifest.source, id))
  })
  return each.length === 0 ? [] : each.reduce((some, others) => some.filter((one) => others.includes(one)))
}

/** Returns the encrypted artifacts stored under this recovery point, excluding those shared with its parents. */
export function listOwnEncryptedArtifacts({ source, id, artifacts }: Pick<Manifest, 'source' | 'id' | 'artifacts'>): Manifest['artifacts'] {
  const own = dataPrefix(source, id)
  return artifacts.filter(({ key, encryption }) => encryption === 'age' && key.startsWith(own))
}
