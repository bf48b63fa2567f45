/** Defines the artifacts of a Raft cluster recovery point, their file listings and their directory layout after a restore. */
import { z } from 'zod'
import type { Artifact, Manifest } from '../../core/records.ts'
import { shellWord } from '../../core/shell.ts'
import { readPart } from '../common/part.ts'
import type { ArtifactSource } from '../driver.ts'
import type { Listed } from './listing.ts'

export const FILES = 'files.json'
export const CLUSTER = 'cluster.json'
/** Tar archive of `snapshots/` and, for a cold backup, `store/`. */
export const STATE = 'state.tar'
const CONFIG = /^config-(.+)\.tar$/
export const configPart = (node: string): string => `config-${node}.tar`

/** Returns the node name of a configuration artifact, or undefined for other artifacts. */
export const nodeOfConfig = ({ part }: Artifact): string | undefined => CONFIG.exec(part)?.[1]

/** Returns a script that archives a directory with numeric owners. It fails if a file changes while it is read. */
export const tarScript = (folder: string): string => `cd ${shellWord(folder)}; tar --create --file=- --format=pax --numeric-owner .`

/** Returns a script that extracts standard input into an existing directory. Owners are restored only if the user may change them. */
export const untarScript = (folder: string): string => `${untarWords.map(shellWord).join(' ')} --directory=${shellWord(folder)}`
/** Without `--ignore-zeros`, tar stops reading at the end marker, before the writer has closed the pipe. */
const untarWords = ['tar', '--extract', '--file=-', '--ignore-zeros', '--numeric-owner', '--same-permissions']

const listedSchema = z.array(z.object({ name: z.string(), bytes: z.number(), sha256: z.string() }))
const clusterSchema = z.looseObject({
  members: z.array(z.object({ node: z.string().optional(), addr: z.string() })),
  info: z.string(),
})
export type ClusterRecord = z.infer<typeof clusterSchema>

const jsonOf = async (manifest: Manifest, part: string, source: ArtifactSource): Promise<unknown> =>
  JSON.parse(await readPart(manifest, source, part))

/** Reads the listing of all files in the state archive. */
export const filesOf = async (manifest: Manifest, source: ArtifactSource): Promise<Listed[]> =>
  listedSchema.parse(await jsonOf(manifest, FILES, source))

export const clusterOf = async (manifest: Manifest, source: ArtifactSource): Promise<ClusterRecord> =>
  clusterSchema.parse(await jsonOf(manifest, CLUSTER, source))

/** Returns one value from the manifest's inventory. */
export function fact(manifest: Manifest, thing: string, name: string): number | string | undefined {
  return manifest.inventory?.[thing]?.[name]
}
