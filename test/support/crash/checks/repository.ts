/** Checks a source's objects in the repository: every listed recovery point is complete, and no other objects exist. */
import { text as readText } from 'node:stream/consumers'
import {
  AUDIT_ROOT,
  holdsPrefix,
  manifestKey,
  parsePointKey,
  verificationsPrefix,
  rotationsPrefix,
  sourcePrefix,
} from '../../../../src/repository/catalog/layout.ts'
import { messageOf } from '../../../../src/core/errors.ts'
import type { Manifest, PointSummary } from '../../../../src/core/records/schemas.ts'
import { readAndDiscardArtifact } from '../../../../src/repository/stream/artifact-source.ts'
import type { Store } from '../../../../src/repository/stores/store.ts'
import type { Lane } from '../stage.ts'

export async function listPoints(
  lane: Lane,
  source: string,
  repository = sourceRepository(lane, source),
): Promise<PointSummary[]> {
  return (await lane.services.catalog(repository)).listPoints(source)
}

/**
 * Returns the source's pending uploads, damaged records and orphaned objects. Also reads every artifact of the recovery
 * points in `fresh`.
 */
export async function repositoryProblems(
  lane: Lane,
  source: string,
  fresh: readonly string[],
  repository = sourceRepository(lane, source),
): Promise<string[]> {
  const [store, catalog] = [await lane.services.store(repository), await lane.services.catalog(repository)]
  const problems: string[] = []
  for await (const { key } of store.pendingUploads(sourcePrefix(source))) problems.push(`pending upload ${key}`)
  const scan = await catalog.scan(source)
  problems.push(...scan.problems.map(({ key, message }) => `${key}: ${message}`))
  const manifests = new Map<string, Manifest>()
  for (const { id } of scan.points) manifests.set(id, (await catalog.readManifest(source, id)).manifest)
  for await (const { key } of store.list(sourcePrefix(source))) {
    const id = parsePointKey(key)?.id
    if (id !== undefined && !belongs(key, source, id, manifests.get(id)))
      problems.push(`object ${key} belongs to no recovery point`)
  }
  for (const id of fresh) problems.push(...(await unreadable(lane, store, `${source} ${id}`, manifests.get(id))))
  return problems
}

function belongs(key: string, source: string, id: string, manifest: Manifest | undefined): boolean {
  if (!manifest) return false
  if (
    key === manifestKey(source, id) ||
    [manifest.chunkIndex, ...manifest.artifacts].some((artifact) => artifact?.key === key)
  )
    return true
  return [verificationsPrefix, holdsPrefix, rotationsPrefix].some((prefix) => key.startsWith(prefix(source, id)))
}

async function unreadable(
  { config }: Lane,
  store: Store,
  point: string,
  manifest: Manifest | undefined,
): Promise<string[]> {
  if (!manifest) return [`${point} is not listed`]
  const problems: string[] = []
  for (const artifact of manifest.artifacts) {
    await readAndDiscardArtifact(store, artifact, { identityFile: config.encryption.identityFile }).catch(
      (error: unknown) => {
        problems.push(`${artifact.key} cannot be read: ${messageOf(error)}`)
      },
    )
  }
  return problems
}

/** Checks that the run wrote exactly one audit record and that the audit chains are intact. */
export async function auditProblems({ services, config }: Lane, source: string, runId: string): Promise<string[]> {
  const repository = sourceRepository({ config }, source)
  const [store, catalog] = [await services.store(repository), await services.catalog(repository)]
  const writers = new Set<string>()
  let records = 0
  for await (const { key } of store.list(AUDIT_ROOT)) {
    writers.add(key.split('/').at(-3) ?? '')
    const text = await readText(await store.get(key))
    if ((JSON.parse(text) as { runId?: string }).runId === runId) records += 1
  }
  const chains = await Promise.all([...writers].map((writer) => catalog.verifyAuditLog(writer)))
  const broken = chains.flatMap(({ problems }) => problems.map(({ key, problem }) => `audit record ${key}: ${problem}`))
  return records === 1 ? broken : [`the run has ${records} audit records`, ...broken]
}

function sourceRepository({ config }: Pick<Lane, 'config'>, source: string): string {
  const found = config.sources[source]
  if (!found) throw new Error(`no source ${source}`)
  return found.repository
}
