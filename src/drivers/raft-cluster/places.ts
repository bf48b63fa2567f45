/** Where things are in a scratch folder, and where the parts of a point belong below a node's data folder. */
import { isAbsolute, join, relative } from 'node:path'
import type { RaftClusterConfig } from './config.ts'
import { listNodes } from './node.ts'

/** Directory of the restored data within a scratch directory. It is never modified after the restore. */
export const restoredDataDir = (dir: string): string => join(dir, 'data')
/** Directory of the writable copy that a scratch node or a WAL replay uses. */
export const scratchNodeDir = (dir: string): string => join(dir, 'node')
export const scratchWalDir = (dir: string): string => join(dir, 'wal')

/** Maps the directory names in the state archive to their paths relative to `dataDir`. */
export const getStateLayout = ({ folders }: Pick<RaftClusterConfig, 'folders'>): Record<string, string> => ({
  snapshots: folders.snapshots,
  store: folders.store,
})

/** Returns the configuration directory for a restored `dataDir`. It is inside `dataDir` if it is on the source's first node. */
export function resolveConfigDir(dataDir: string, config: Pick<RaftClusterConfig, 'nodes'>): string {
  const inside = relativeConfigDir(config)
  return inside === undefined ? `${dataDir}.config` : join(dataDir, inside)
}

/** Returns the first node's `configDir` relative to its `dataDir`, or undefined if it is not inside. */
export function relativeConfigDir(config: Pick<RaftClusterConfig, 'nodes'>): string | undefined {
  const [{ dataDir, configDir }] = listNodes(config)
  const path = relative(dataDir, configDir)
  return path === '' || path.startsWith('..') || isAbsolute(path) ? undefined : path
}
