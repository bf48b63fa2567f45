/** Defines the artifacts of a Raft cluster recovery point, their file listings and their directory layout after a restore. */
import { createHash } from 'node:crypto'
import { isAbsolute, join, relative } from 'node:path'
import { z } from 'zod'
import { errors } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { readPart } from '../kit/manifest.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import { listNodes } from './client.ts'
import type { RaftClusterConfig } from './config.ts'

export const FILES_PART = 'files.json'
export const CLUSTER_PART = 'cluster.json'
/** Tar archive of `snapshots/` and, for a cold backup, `store/`. */
export const STATE_PART = 'state.tar'
const CONFIG_PART_PATTERN = /^config-(.+)\.tar$/
export const configPart = (node: string): string => `config-${node}.tar`

/** Returns the node name of a configuration artifact, or undefined for other artifacts. */
export const nodeOfConfig = ({ part }: Artifact): string | undefined => CONFIG_PART_PATTERN.exec(part)?.[1]

/** Returns a script that archives a directory with numeric owners. It fails if a file changes while it is read. */
export const tarScript = (folder: string): string => `cd ${quoteShellArg(folder)}; tar --create --file=- --format=pax --numeric-owner .`

/** Returns a script that extracts standard input into an existing directory. Owners are restored only if the user may change them. */
export const untarScript = (folder: string): string => `${untarWords.map(quoteShellArg).join(' ')} --directory=${quoteShellArg(folder)}`
/** Without `--ignore-zeros`, tar stops reading at the end marker, before the writer has closed the pipe. */
const untarWords = ['tar', '--extract', '--file=-', '--ignore-zeros', '--numeric-owner', '--same-permissions']

const listedSchema = z.array(z.object({ name: z.string(), bytes: z.number(), sha256: z.string() }))
const clusterSchema = z.looseObject({
  members: z.array(z.object({ node: z.string().optional(), addr: z.string() })),
  info: z.string(),
})
export type ClusterRecord = z.infer<typeof clusterSchema>

const readJsonPart = async (manifest: Manifest, part: string, source: ArtifactSource): Promise<unknown> =>
  JSON.parse(await readPart(manifest, source, part))

/** Reads the listing of all files in the state archive. */
export const readFileListing = async (manifest: Manifest, source: ArtifactSource): Promise<ListedNodeFile[]> =>
  listedSchema.parse(await readJsonPart(manifest, FILES_PART, source))

export const readStoredCluster = async (manifest: Manifest, source: ArtifactSource): Promise<ClusterRecord> =>
  clusterSchema.parse(await readJsonPart(manifest, CLUSTER_PART, source))

/** Returns one value from the manifest's inventory. */
export function getInventoryValue(manifest: Manifest, entry: string, name: string): number | string | undefined {
  return manifest.inventory?.[entry]?.[name]
}

export interface ListedNodeFile {
  /** Path relative to the listed directory, without `./`. */
  name: string
  bytes: number
  sha256: string
}

/**
 * Returns a script that prints file sizes, an empty line and SHA-256 sums, for `parseListing`. It uses only standard tools and does not
 * follow symbolic links.
 */
export function listingScript(folder: string, only = '.'): string {
  const find = `find ${quoteShellArg(only)} -type f -printf`
  return `cd ${quoteShellArg(folder)}; ${find} '%s %p\\n'; echo; ${find} '%p\\0' | xargs -0 -r sha256sum --`
}

export function parseListing(text: string): ListedNodeFile[] {
  const [sizes = '', sums = ''] = text.startsWith('\n') ? ['', text.slice(1)] : text.split('\n\n')
  const plain = (name: string) => name.replace(/^\.\//, '')
  const bytes = new Map(lines(sizes).map((line) => [plain(line.slice(line.indexOf(' ') + 1)), Number(line.slice(0, line.indexOf(' ')))]))
  const found = lines(sums).map((line) => ({
    sha256: line.slice(0, 64),
    name: plain(line.slice(66)),
    bytes: bytes.get(plain(line.slice(66))) ?? -1,
  }))
  const odd = found.find(({ sha256, bytes: size }) => !/^[0-9a-f]{64}$/.test(sha256) || size < 0)
  if (odd || found.length !== bytes.size)
    throw errors.sourceUnfit(`a file changed while its folder was listed, or has a line break in its name: ${odd?.name ?? 'unknown'}`, {
      object: odd?.name ?? '',
      next: 'start it again',
      retryable: true,
    })
  return found.sort((a, b) => (a.name < b.name ? -1 : 1))
}

const lines = (text: string): string[] => text.split('\n').filter((line) => line !== '')

/** Returns the SHA-256 of the output that `sha256sum` would print for the files in this order. */
export function digestFiles(files: readonly ListedNodeFile[]): string {
  const hash = createHash('sha256')
  for (const { name, sha256 } of files) hash.update(`${sha256}  ${name}\n`)
  return hash.digest('hex')
}

export const sumFileBytes = (files: readonly ListedNodeFile[]): number => files.reduce((sum, { bytes }) => sum + bytes, 0)

/** Describes up to 20 differences between two listings. Returns an empty list if they match. */
export function diffListings(expected: readonly ListedNodeFile[], found: readonly ListedNodeFile[]): string[] {
  const remaining = new Map(found.map((file) => [file.name, file]))
  const wrong = expected.flatMap(({ name, bytes, sha256 }) => {
    const file = remaining.get(name)
    remaining.delete(name)
    if (!file) return [`${name} is missing`]
    if (file.bytes !== bytes) return [`${name} has ${file.bytes} bytes instead of ${bytes}`]
    return file.sha256 === sha256 ? [] : [`${name} has SHA-256 ${file.sha256} instead of ${sha256}`]
  })
  return [...wrong, ...[...remaining.keys()].map((name) => `${name} is not in the backup`)].slice(0, MAX_DIFFERENCES)
}
const MAX_DIFFERENCES = 20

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
