/** Defines the artifacts of a Raft cluster recovery point, their file listings and their directory layout after a restore. */
import { z } from 'zod'
import type { Artifact, Manifest } from '../../core/records.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { readPart } from '../common/part.ts'
import type { ArtifactSource } from '../driver.ts'
import type { ListedNodeFile } from './listing.ts'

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
