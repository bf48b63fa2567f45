/** Imports backups taken without Holdfast by calling a driver directly, and builds a manifest for each. */
import type { Manifest } from '../../src/core/records/schemas.ts'
import type { Source } from '../../src/drivers/source.ts'
import type { ImportScanResult } from '../../src/driver-kit/capabilities.ts'
import { createArtifactSink } from '../../src/repository/stream/artifact-sink.ts'
import { contextFor, type Repository } from '../conformance/driver.ts'
import { manifestOf } from './manifest.ts'

const NOTHING: ReadonlySet<string> = new Set()

export async function findIn(
  driver: Pick<Source, 'kind'> & Partial<Pick<Source, 'importer'>>,
  from: string[],
  known = NOTHING,
): Promise<ImportScanResult> {
  if (!driver.importer) throw new Error(`${driver.kind} imports nothing`)
  return driver.importer.scan(contextFor(), from, known)
}

let points = 0

export async function importWithDriver(
  driver: Pick<Source, 'kind'> & Partial<Pick<Source, 'importer'>>,
  { store, identity }: Pick<Repository, 'store'> & { identity: { recipient: string } },
  from: string[],
): Promise<Manifest[]> {
  const manifests: Manifest[] = []
  for (const backup of (await findIn(driver, from)).backups) {
    const id = `20250101_000000_imported_${++points + 1}`
    const sink = createArtifactSink({
      store,
      prefix: `holdfast/v1/orders/${id}/data/`,
      attempt: 1,
      recipients: [identity.recipient],
    })
    const captured = await driver.importer?.import(contextFor(), backup, id, sink)
    if (!captured) throw new Error(`${driver.kind} imports nothing`)
    const { kind, createdAt, completedAt, origin, tags } = backup
    const manifest = manifestOf(driver.kind, { id, kind, attempt: 1 }, captured, captured.versions)
    manifests.push({ ...manifest, createdAt, completedAt, tags, imported: { from: backup.from, origin } })
  }
  return manifests
}
