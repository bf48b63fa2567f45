/** Names and selects the artifacts and inventory entries in the manifest of a Redis recovery point. */
import { blake3 } from '@napi-rs/blake-hash'
import { errors } from '../../core/errors.ts'
import type { Artifact, Inventory, Manifest } from '../../core/records/schemas.ts'
import type { DriverRestoreOptions } from '../../driver-kit/job.ts'
import { ACL_PART } from './acl.ts'

export interface SelectedGraph {
  artifact: Artifact
  graph: GraphName
  /** Name and database of the restored graph. */
  into: GraphName
  /**
   * A temporary name for the graph on the live server. The graph is imported under this name and then renamed to
   * `into`.
   */
  staging: GraphName
}

/**
 * Returns the graphs of a recovery point that the restore option `parts` selects.
 * @throws INPUT_INVALID if a part is unknown, or if `into` is set and the selection is not exactly one graph.
 */
export function selectGraphs(manifest: Manifest, { parts = [], into }: DriverRestoreOptions): SelectedGraph[] {
  const exports = manifest.artifacts.filter(({ role }) => role === 'graph')
  // A graph in database 0 can also be selected by its name.
  const shortName = (artifact: Artifact) =>
    parseGraphPart(artifact).db === 0 ? parseGraphPart(artifact).name : artifact.part
  const selected: SelectedGraph[] = []
  for (const part of parts.filter((name) => name !== ACL_PART)) {
    const artifact = exports.find((candidate) => part === candidate.part || part === shortName(candidate))
    if (!artifact) {
      const known = [...exports.map(shortName), ...(hasUsers(manifest) ? [ACL_PART] : [])]
      const next =
        known.length > 0 ? `choose from ${known.join(', ')}` : 'omit --part: the RDB file is restored as a whole'
      throw errors.inputInvalid(`${manifest.id} has no part ${part}`, { object: part, next })
    }
    const graph = parseGraphPart(artifact)
    const name = into ?? graph.name
    selected.push({
      artifact,
      graph,
      into: { ...graph, name },
      staging: { ...graph, name: `holdfast_restore_${manifest.id}_${name}` },
    })
  }
  if (into !== undefined && selected.length !== 1)
    throw errors.inputInvalid('--into needs exactly one graph', {
      object: into,
      next: 'select a graph with --part, or omit --into',
    })
  return selected
}

export const hasUsers = (manifest: Manifest): boolean => manifest.artifacts.some(({ role }) => role === ACL_PART)

function parseGraphPart({ part }: Artifact): GraphName {
  const [, db, name] = part.split('/')
  return { db: Number(db), name: decodeURIComponent(name ?? '') }
}

/**
 * Returns the name of the artifact that holds a graph's export, `graphs/<db>/<name>`. The name is URL-encoded to be
 * safe in a shell.
 */
export const graphPart = ({ db, name }: GraphName): string =>
  `graphs/${db}/${encodeURIComponent(name).replace(/[!'()*]/g, (character) => `%${character.charCodeAt(0).toString(16)}`)}`

export interface GraphName {
  db: number
  name: string
}

/** Returns a graph's key in the inventory. */
export const graphInventoryKey = ({ db, name }: GraphName): string =>
  db === 0 ? `graph ${name}` : `graph ${name} of db ${db}`

/** Lists the graphs in an inventory. */
export function listGraphs(inventory: Inventory = {}): GraphName[] {
  return Object.entries(inventory)
    .filter(([entry]) => entry.startsWith('graph '))
    .map(([entry, { db }]) => ({
      db: Number(db),
      name: entry.slice('graph '.length, Number(db) === 0 ? undefined : -` of db ${db}`.length),
    }))
}

export const digestLines = (lines: readonly string[]): string => blake3(lines.join('\n')).toString('hex')
