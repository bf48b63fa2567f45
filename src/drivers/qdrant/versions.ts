/** Which version takes the snapshots of which: Qdrant promises it for the same minor version, and not for an older patch. */
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'

const parseVersion = (version: string): [number, number, number] => {
  const [major = 0, minor = 0, patch = 0] = version.split('.').map((part) => Number.parseInt(part, 10) || 0)
  return [major, minor, patch]
}

export const getBackupVersion = ({ versions }: Manifest): string => versions['qdrant'] ?? ''

/**
 * Version rule for scratch restores. Any newer server is allowed, and verification shows whether the restore worked.
 * @throws VERSION_UNFIT if the server is older than the snapshots.
 */
export function requireSameOrNewerVersion(manifest: Manifest, server: string, url: string): void {
  const [had, has] = [parseVersion(getBackupVersion(manifest)), parseVersion(server)]
  const place = had.findIndex((number, index) => number !== has[index])
  if (place < 0 || (has[place] ?? 0) > (had[place] ?? 0)) return
  throw versionError(manifest, server, url)
}

/**
 * Version rule for restores in place. Qdrant guarantees compatibility only within a minor version, for the same or a later patch.
 * @throws VERSION_UNFIT otherwise.
 */
export function requireCompatibleVersion(manifest: Manifest, server: string, url: string): void {
  const [had, has] = [parseVersion(getBackupVersion(manifest)), parseVersion(server)]
  if (had[0] === has[0] && had[1] === has[1] && has[2] >= had[2]) return
  throw versionError(manifest, server, url)
}

const versionError = (manifest: Manifest, server: string, url: string) =>
  new HoldfastError(
    'VERSION_UNFIT',
    `Cannot restore ${manifest.id} to ${url}: its snapshots are from Qdrant ${getBackupVersion(manifest)}, and the server is ${server}`,
    {
      object: url,
      next: 'restore the export with --mode upsert, or use a server of the same minor version with the same patch or a later one',
    },
  )
