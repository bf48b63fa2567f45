/**
 * Defines the artifacts of a Raft cluster recovery point, their file listings and their directory layout after a
 * restore.
 */
import { hash } from 'node:crypto'
import { isAbsolute, join, relative } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import type { RestoreJob } from '../../driver-kit/job.ts'
import { requireManifestPart } from '../../driver-kit/manifest.ts'
import { serverDir } from '../../driver-kit/scratch-server.ts'
import { buildNodeCommand, existsOnNode, listNodes, type RaftNode, runLongOnNode, runOnNode, sh } from './client.ts'
import type { RaftClusterConfig } from './config.ts'

export type RaftRestoreJob = RestoreJob<RaftClusterConfig>

/** The directories that hold a node's state, relative to `dataDir`. */
export const STATE_DIRS = ['raft', 'store']
export const SNAPSHOTS_DIR = 'raft/snapshots'

/** Name of the artifact that lists the size and checksum of each file in the tar archive of the node's state. */
export const FILES_PART = 'files.json'
export const CLUSTER_PART = 'cluster.json'
/** Name of the artifact that holds a node's state: a tar archive of `snapshots/` and, for a cold backup, `store/`. */
export const STATE_PART = 'state.tar'
export const configPart = (node: string): string => `config-${node}.tar`

/**
 * Returns a shell script that extracts a tar archive from standard input into a directory. File owners are restored
 * only if the user may change them. `--ignore-zeros` makes tar read past the archive's end marker, so that tar does not
 * exit before the writer closes the pipe.
 */
export const untarScript = (folder: string): string =>
  sh`mkdir -p ${folder}; tar --extract --file=- --ignore-zeros --numeric-owner --same-permissions --directory=${folder}`

/** Extracts a part of the recovery point into a directory on the node. */
export const unpackPart = ({ manifest, artifacts }: RaftRestoreJob, node: RaftNode, part: string, folder: string) =>
  artifacts.feed(requireManifestPart(manifest, part), buildNodeCommand(node, untarScript(folder)))

/** Extracts the backed-up snapshots and store (`state.tar`) into a new data directory on the node. */
export async function unpackState(job: RaftRestoreJob, node: RaftNode, dataDir: string): Promise<void> {
  await runOnNode(node, sh`mkdir -p ${dataDir}/raft; chmod 700 ${dataDir}`)
  await unpackPart(job, node, STATE_PART, join(dataDir, 'unpacked'))
  // Only a cold backup contains a store.
  const moveStore = 'if [ -e unpacked/store ]; then mv unpacked/store .; fi'
  await runOnNode(node, sh`cd ${dataDir}; mv -T unpacked/snapshots ${SNAPSHOTS_DIR}`, moveStore, 'rm -rf unpacked')
}

/**
 * Lists the files of a restored data directory. The paths are the same as in the backup's `state.tar`: `snapshots/…`
 * and `store/…`.
 */
export async function listStateFiles(node: RaftNode, dataDir: string): Promise<ListedNodeFile[]> {
  const listPart = async (part: string, folder: string) => {
    const files = (await existsOnNode(node, folder)) ? await listNodeFiles(node, folder) : []
    return files.map((file) => ({ ...file, name: `${part}/${file.name}` }))
  }
  return [
    ...(await listPart('snapshots', join(dataDir, SNAPSHOTS_DIR))),
    ...(await listPart('store', join(dataDir, 'store'))),
  ]
}

/** Returns one value from the manifest's inventory. */
export function getInventoryValue(manifest: Manifest, entry: string, name: string): number | string | undefined {
  return manifest.inventory?.[entry]?.[name]
}

/**
 * The name, size and checksum of a file on a node. The checksum is SHA-256, because the nodes usually have no BLAKE3
 * program.
 */
export interface ListedNodeFile {
  /** Path relative to the listed directory, without `./`. */
  name: string
  bytes: number
  sha256: string
}

/**
 * Lists the files in a directory on a node, sorted by name, without following symbolic links. `subpath` limits the
 * listing to one file or subdirectory.
 */
export async function listNodeFiles(node: RaftNode, folder: string, subpath = '.'): Promise<ListedNodeFile[]> {
  const find = sh`find ${subpath} -type f -printf`
  const output = await runLongOnNode(
    node,
    sh`cd ${folder}`,
    `${find} '%s %p\\n'`,
    'echo',
    `${find} '%p\\0' | xargs -0 -r sha256sum --`,
  )
  const [sizeLines = [], sumLines = []] = `\n${output}`.split('\n\n').map((text) => text.split('\n').filter(Boolean))
  const toName = (path: string) => path.replace(/^\.\//, '')
  const sizes = new Map(sizeLines.map((line) => [toName(line.slice(line.indexOf(' ') + 1)), Number.parseInt(line, 10)]))
  const files = sumLines.map((line) => {
    const name = toName(line.slice(66))
    return { sha256: line.slice(0, 64), name, bytes: sizes.get(name) ?? -1 }
  })
  const invalid = files.find(({ sha256, bytes }) => !/^[0-9a-f]{64}$/.test(sha256) || bytes < 0)
  if (!invalid && files.length === sizes.size) return files.sort((a, b) => (a.name < b.name ? -1 : 1))
  throw errors.sourceUnfit(
    `a file changed while ${folder} was listed, or has a line break in its name: ${invalid?.name ?? 'unknown'}`,
    {
      object: invalid?.name,
      next: 'retry the operation',
      retryable: true,
    },
  )
}

/** Returns the SHA-256 of the output that `sha256sum` would print for the files in this order. */
export const digestFiles = (files: readonly ListedNodeFile[]): string =>
  hash('sha256', files.map(({ name, sha256 }) => `${sha256}  ${name}\n`).join(''))

export const sumFileBytes = (files: readonly ListedNodeFile[]): number =>
  files.reduce((sum, { bytes }) => sum + bytes, 0)

const MAX_DIFFERENCES = 20

/** Describes up to 20 differences between two listings. Returns an empty list if they match. */
export function diffListings(expected: readonly ListedNodeFile[], found: readonly ListedNodeFile[]): string[] {
  const remaining = new Map(found.map((file) => [file.name, file]))
  const differences = expected.flatMap(({ name, bytes, sha256 }) => {
    const file = remaining.get(name)
    remaining.delete(name)
    if (!file) return [`${name} is missing`]
    if (file.bytes !== bytes) return [`${name} has ${file.bytes} bytes instead of ${bytes}`]
    return file.sha256 === sha256 ? [] : [`${name} has SHA-256 ${file.sha256} instead of ${sha256}`]
  })
  return [...differences, ...[...remaining.keys()].map((name) => `${name} is not in the backup`)].slice(
    0,
    MAX_DIFFERENCES,
  )
}

/**
 * Returns the path of the restored data inside the scratch directory `dir`. Callers must not modify the data after the
 * restore.
 */
export const restoredDataDir = (dir: string): string => join(dir, 'data')
/**
 * Returns the directory for a writable copy of the restored data. A temporary node or a WAL replay works on this copy.
 */
export const scratchNodeDir = (dir: string): string => join(serverDir(dir), 'node')

/**
 * Returns the first node's `configDir` relative to its `dataDir`, or undefined if the configuration is outside the data
 * directory.
 */
export function relativeConfigDir(config: RaftClusterConfig): string | undefined {
  const [{ dataDir, configDir }] = listNodes({ config })
  const path = relative(dataDir, configDir)
  return path === '' || path.startsWith('..') || isAbsolute(path) ? undefined : path
}
