/** Catalog fixtures: test signing keys, and builders for manifests and verification records. */
import { createCatalog, type Catalog } from '../../src/repository/catalog/catalog.ts'
import {
  blake3Hex,
  createSigner,
  createVerifier,
  generateSigningKey,
  canonicalBytes,
} from '../../src/repository/catalog/signing.ts'
import { dataPrefix } from '../../src/repository/catalog/layout.ts'
import { createCatalogCache } from '../../src/repository/catalog/memory-cache.ts'
import { parsePointId } from '../../src/core/points/ids.ts'
import type { Artifact, Manifest } from '../../src/core/records/schemas.ts'
import { computeCrc32, type Store, readObject } from '../../src/repository/stores/store.ts'
import type { VerificationRecord } from '../../src/core/records/verification-record.ts'

export const SIGNING = { keyId: 'test-key', ...generateSigningKey() }
const STRANGER = { keyId: 'test-key', ...generateSigningKey() }

export const verifier = createVerifier({ [SIGNING.keyId]: SIGNING.publicKey })
export const signer = createSigner(SIGNING)
/** An untrusted signer that has the same key ID but a different key. */
export const stranger = createSigner(STRANGER)

export function catalogOn(store: Store, by = signer): Catalog {
  return createCatalog({ store, signer: by, verifier })
}

/** Creates a catalog that remembers its listings, as the catalog of a worker does. */
export const cachingCatalogOn = (store: Store): Catalog =>
  createCatalog({ store, signer, verifier, cache: createCatalogCache() })

/** Stores an artifact and returns its manifest entry, as the backup pipeline does. */
export async function putArtifact(
  store: Store,
  source: string,
  id: string,
  part = 'database',
  body = Buffer.from(`${source} ${id} ${part}`),
): Promise<Artifact> {
  const key = `${dataPrefix(source, id)}${part}.zst.age`
  await store.put(key, body, { ifAbsent: false })
  return {
    key,
    part,
    role: part,
    required: true,
    storedBytes: body.length,
    blake3: blake3Hex(body),
    storeChecksum: { algorithm: 'crc32', value: computeCrc32(body) },
    compression: 'zstd',
    encryption: 'age',
  }
}

export function manifestOf(source: string, id: string, artifacts: Artifact[], more: Partial<Manifest> = {}): Manifest {
  const found = parsePointId(id)
  if (!found) throw new Error(`${id} is no id`)
  const at = found.at.toISOString()
  return {
    format: 'holdfast/v1',
    type: 'manifest',
    source,
    id,
    driver: 'postgres-logical',
    kind: found.kind,
    createdAt: at,
    completedAt: at,
    tags: [],
    holdfastVersion: '0.1.0',
    sizeBytes: 100,
    storedBytes: 50,
    fileCount: artifacts.length,
    artifacts,
    consistency: { time: at },
    versions: { postgres: '15.14' },
    encryption: { recipients: ['age1test'] },
    parents: [],
    warnings: [],
    workflowId: `backup-${source}`,
    runId: `run-${id}`,
    ...more,
  }
}

/** Publishes a recovery point with one artifact. */
export async function addPoint(
  store: Store,
  id: string,
  more: Partial<Manifest> = {},
  catalog = catalogOn(store),
): Promise<Manifest> {
  const source = more.source ?? 'orders'
  const manifest = manifestOf(source, id, [await putArtifact(store, source, id)], more)
  await catalog.publishManifest(manifest)
  return manifest
}

export function buildTestVerificationRecord(
  manifest: Manifest,
  digest: string,
  more: Partial<VerificationRecord> = {},
): VerificationRecord {
  const at = '2026-01-02T03:04:05.678Z'
  return {
    format: 'holdfast/v1',
    type: 'verification',
    source: manifest.source,
    id: manifest.id,
    depth: 'full',
    ok: true,
    startedAt: at,
    completedAt: at,
    seconds: 1.5,
    location: 'here',
    manifestDigest: digest,
    checks: [{ id: 'table', name: 'rows', ok: true, expected: '1', actual: '1' }],
    workflowId: 'verify',
    runId: 'run',
    ...more,
  }
}

export async function keysIn(store: Store, prefix = ''): Promise<string[]> {
  const keys: string[] = []
  for await (const { key } of store.list(prefix)) keys.push(key)
  return keys
}

/**
 * Replaces a stored record by one with other fields and a valid signature, as a newer version of Holdfast could have
 * written it.
 */
export async function rewriteRecord(store: Store, key: string, changes: object, by = signer): Promise<void> {
  const record = JSON.parse(String(await readObject(store, key)))
  await store.put(key, canonicalBytes(by.sign({ ...record, ...changes })), { ifAbsent: false })
}
