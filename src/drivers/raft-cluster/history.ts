/**
 * A restored cluster counts its entries on from the moment that it was restored to: its log fits no archive of before, and
 * the names of segments do not show that. So a restore leaves a mark on each node, and points say which archive is theirs.
 */
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import {
  siblingPath,
  runOnNode,
  shellLine,
  type RaftNode,
  listNodes,
  type RaftContext,
  readNodeFile,
  getShellError,
  writeNodeFile,
} from './node.ts'
import { getInventoryValue } from './parts.ts'
import { getArchiveName } from './wal.ts'

/**
 * Path of the file that names the archive a node used before it was restored. A restored cluster reuses entry numbers, and segment names do
 * not reveal that, so it must not continue the old archive.
 */
const restoreMarkerPath = (node: RaftNode): string => siblingPath(node, 'restored-from-archive')

/** Returns the archive to record in a new recovery point. Returns a warning instead if the archive predates a restore of the cluster. */
export async function getArchiveForBackup(
  { config }: RaftContext,
  node: RaftNode,
  signal: AbortSignal,
): Promise<{ archive?: string; warning?: string }> {
  if (!config.wal) return {}
  const archive = getArchiveName(config.wal)
  const before = (await readNodeFile(node, restoreMarkerPath(node), signal))?.trim()
  if (before !== archive) return { archive }
  return {
    warning: `Cannot recover to a point in time from this backup: the cluster was restored, and ${archive} still has its old log. Set another archive`,
  }
}

/**
 * Checks that neither the source nor any node's configuration still names the recovery point's archive.
 * @throws SOURCE_UNFIT if the restored cluster would write to that archive.
 */
export async function requireNewArchive({ config }: RaftContext, manifest: Manifest): Promise<void> {
  const old = getInventoryValue(manifest, 'wal', 'archive')
  if (typeof old !== 'string' || !config.wal) return
  const next = `set wal of the source and archive_command of every node to a new archive, and add ${old} to wal.earlier: older recovery points still need it`
  if (getArchiveName(config.wal) === old)
    throw new HoldfastError(
      'SOURCE_UNFIT',
      `Cannot restore ${manifest.id}: the restored cluster would mix its log with the one in ${old}`,
      {
        object: old,
        next,
      },
    )
  const word = `(^|[^[:alnum:]_/-])${old.replaceAll(/[^\w/-]/g, '\\$&')}([^[:alnum:]_-]|$)`
  for (const node of listNodes(config)) {
    if ((await getShellError(node)) !== undefined) continue
    const found = await runOnNode(
      node,
      `if [ -d ${shellLine(node.configDir)} ]; then grep -rlE ${shellLine('-e', word)} ${shellLine('--', node.configDir)} || true; fi`,
    )
    if (found.trim() !== '')
      throw new HoldfastError(
        'SOURCE_UNFIT',
        `Cannot restore: ${node.name} would archive its log into ${old} again: ${found.trim().split('\n').join(', ')}`,
        {
          object: node.name,
          next,
        },
      )
  }
}

/** Records the old archive's name on every node. Call it before the first node restarts. */
export async function markRestored({ config }: RaftContext, manifest: Manifest, signal?: AbortSignal): Promise<void> {
  const old = getInventoryValue(manifest, 'wal', 'archive')
  if (typeof old !== 'string') return
  for (const node of listNodes(config)) await writeNodeFile(node, restoreMarkerPath(node), `${old}\n`, signal)
}
