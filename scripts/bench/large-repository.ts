/**
 * Builds a large repository in a folder: 100 sources with 200 recovery points each, of which every fourth is verified.
 */
import { mkdir, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { blake3Hex, canonicalBytes, type Signer } from '../../src/repository/catalog/signing.ts'
import { dataPrefix, manifestKey, verificationsPrefix, timestampedKey } from '../../src/repository/catalog/layout.ts'
import { formatPointId } from '../../src/core/points/ids.ts'
import type { Artifact, Manifest } from '../../src/core/records/schemas.ts'
import { initFolderRepository } from '../toolbox/repositories.ts'
import type { VerificationRecord } from '../../src/core/records/verification-record.ts'
import { createKeys, writeInstallation } from '../installation.ts'

const SOURCES = 100
const POINTS = 200
const HOUR = 3_600_000
const PARTS = ['database', 'globals']
/** A placeholder age recipient. The benchmark encrypts nothing. */
const RECIPIENT = 'age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p'

/**
 * Writes the recovery points as files below `repository`, and returns the names of their sources. Bypasses the folder
 * store, whose fsync of every file would be too slow.
 */
export async function writeRecoveryPoints(repository: string, signer: Signer): Promise<string[]> {
  const put = async (key: string, bytes: Buffer | string) => {
    await mkdir(dirname(join(repository, key)), { recursive: true })
    await writeFile(join(repository, key), bytes)
  }
  const sources = Array.from({ length: SOURCES }, (_, at) => `service-${String(at).padStart(3, '0')}`)
  const now = Date.now()
  for (const source of sources)
    for (let age = POINTS; age > 0; age--) {
      const manifest = buildManifest(source, new Date(now - age * HOUR))
      const bytes = canonicalBytes(signer.sign(manifest))
      for (const { key } of manifest.artifacts) await put(key, 'artifact')
      await put(manifestKey(source, manifest.id), bytes)
      if (age % 4 !== 1) continue
      const verification = buildVerification(manifest, blake3Hex(bytes))
      await put(
        timestampedKey(verificationsPrefix(source, manifest.id), verification.completedAt),
        canonicalBytes(signer.sign(verification)),
      )
    }
  return sources
}

/** Creates a large folder repository, and returns the path of its configuration file. */
export async function createLargeRepository(dir: string): Promise<string> {
  const { keys, signer } = await createKeys(dir)
  const path = join(dir, 'repository')
  const sources = await writeRecoveryPoints(path, signer)
  const config = {
    repositories: { hot: await initFolderRepository(path) },
    sources: Object.fromEntries(
      sources.map((source) => [
        source,
        { driver: 'postgres-logical', connection: `postgresql://127.0.0.1/${source}`, repository: 'hot' },
      ]),
    ),
  }
  return writeInstallation(dir, config, keys)
}

function buildManifest(source: string, at: Date): Manifest {
  const id = formatPointId(at, 'scheduled')
  const artifacts = PARTS.map(
    (part): Artifact => ({
      ...{ key: `${dataPrefix(source, id)}${part}.zst.age`, part, role: part, required: true, storedBytes: 8 },
      ...{ blake3: blake3Hex(Buffer.from(part)), compression: 'zstd', encryption: 'age' },
    }),
  )
  const tables = Object.fromEntries(
    Array.from({ length: 20 }, (_, table) => [
      `public.table_${table}`,
      { rows: 1000, digest: blake3Hex(Buffer.from([table])) },
    ]),
  )
  return {
    ...{
      format: 'holdfast/v1',
      type: 'manifest',
      source,
      id,
      driver: 'postgres-logical',
      kind: 'scheduled',
      holdfastVersion: '0.1.0',
    },
    ...{
      createdAt: at.toISOString(),
      completedAt: new Date(at.getTime() + 60_000).toISOString(),
      tags: [],
      parents: [],
      warnings: [],
    },
    ...{
      sizeBytes: 1e9,
      storedBytes: 2e8,
      fileCount: artifacts.length,
      artifacts,
      consistency: { time: at.toISOString() },
    },
    ...{
      versions: { postgres: '15.14' },
      encryption: { recipients: [RECIPIENT] },
      workflowId: `backup/${source}`,
      runId: id,
    },
    content: {
      digestMethod: 'copy-1',
      tables,
      sequences: {},
      largeObjects: { count: 0, digest: '' },
      schema: blake3Hex(Buffer.from(source)),
    },
  }
}

function buildVerification({ source, id, completedAt }: Manifest, manifestDigest: string): VerificationRecord {
  return {
    ...{
      format: 'holdfast/v1',
      type: 'verification',
      source,
      id,
      depth: 'full',
      ok: true,
      startedAt: completedAt,
      completedAt,
      seconds: 30,
    },
    ...{ location: 'bench', manifestDigest, workflowId: `verify/${source}`, runId: id },
    checks: [{ id: 'table', name: 'rows', ok: true, expected: '20000', actual: '20000' }],
  }
}
