/** Decides which Qdrant server versions can load the snapshots of a backup. */
import { errors } from '../../core/errors.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { hasExports } from './manifest.ts'

/**
 * Compares the server's version with the version that took the backup. Returns the differences as
 * `[major, minor, patch]`, positive where the server's number is higher.
 */
function compareVersions(manifest: Manifest, server: string): number[] {
  const read = (version: string, index: number) => Number.parseInt(version.split('.')[index] ?? '', 10) || 0
  return [0, 1, 2].map((index) => read(server, index) - read(getBackupVersion(manifest), index))
}

export const getBackupVersion = ({ versions }: Manifest): string => versions['qdrant'] ?? ''

/**
 * Checks that a Qdrant server can be used for a test restore of the backup's snapshots. Any newer version is accepted,
 * even without a compatibility guarantee, because the restored data is verified afterwards.
 *
 * @throws VERSION_UNFIT if the server is older than the server that took the snapshots.
 */
export function requireSameOrNewerVersion(
  manifest: Manifest,
  server: string,
  url: string,
  collections: readonly string[],
): void {
  const [major, minor, patch = 0] = compareVersions(manifest, server)
  if ((major || minor || patch) < 0) throw versionError(manifest, server, url, collections)
}

/**
 * Checks that a Qdrant server is compatible with the snapshots for a restore in place. Qdrant guarantees compatibility
 * only for the same minor version, with the same or a later patch.
 * @throws VERSION_UNFIT otherwise.
 */
export function requireCompatibleVersion(
  manifest: Manifest,
  server: string,
  url: string,
  collections: readonly string[],
): void {
  const [major, minor, patch = 0] = compareVersions(manifest, server)
  if (major !== 0 || minor !== 0 || patch < 0) throw versionError(manifest, server, url, collections)
}

function versionError(manifest: Manifest, server: string, url: string, collections: readonly string[]) {
  const reason = `its snapshots are from Qdrant ${getBackupVersion(manifest)}, and the server is ${server}`
  const useExport = hasExports(manifest, collections) ? 'restore the export with --mode upsert, or ' : ''
  const next = `${useExport}use a server of the same minor version with the same patch or later`
  return errors.versionUnfit(`Cannot restore ${manifest.id} to ${url}: ${reason}`, { object: url, next })
}
