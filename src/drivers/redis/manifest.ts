/** Names, selects and compares the artifacts and inventory entries in the manifest of a Redis recovery point. */
import { blake3 } from '@napi-rs/blake-hash'
import { errors } from '../../core/errors.ts'
import type { Artifact, Inventory, Manifest, VerificationCheck } from '../../core/records.ts'
import type { DriverRestoreOptions } from '../job.ts'
import { ACL_PART } from './acl.ts'

export interface SelectedGraph {
  artifact: Artifact
  graph: GraphName
  /** Name and database of the restored graph. */
  into: GraphName
}

/**
 * Returns the graphs selected by `parts`.
 * @throws INPUT_INVALID if a part is unknown, or if `into` is set and the selection is not exactly one graph.
 */
export function selectGraphs(manifest: Manifest, { parts = [], into }: DriverRestoreOptions): SelectedGraph[] {
  const graphs = manifest.artifacts
    .filter(({ role }) => role === 'graph')
    .map((artifact) => ({ artifact, graph: parseGraphPart(artifact) }))
  const wanted = parts
    .filter((part) => part !== ACL_PART)
    .map((part) => {
      const found = graphs.find(({ artifact, graph }) => part === artifact.part || (part === graph.name && graph.db === 0))
      if (found) return { ...found, into: { ...found.graph, name: into ?? found.graph.name } }
      const known = [
        ...graphs.map(({ graph, artifact }) => (graph.db === 0 ? graph.name : artifact.part)),
        ...(hasUsers(manifest) ? [ACL_PART] : []),
      ]
      throw errors.inputInvalid(`${manifest.id} has no part ${part}`, {
        object: part,
        next: known.length > 0 ? `choose from ${known.join(', ')}` : 'leave --part out: the RDB file is restored as a whole',
      })
    })
  if (into !== undefined && wanted.length !== 1)
    throw errors.inputInvalid('--into needs exactly one graph', { object: into, next: 'choose one with --part, or leave --into out' })
  return wanted
}

export const selectUsersArtifact = (manifest: Manifest, { parts = [] }: DriverRestoreOptions): Artifact | undefined =>
  parts.includes(ACL_PART) ? manifest.artifacts.find(({ role }) => role === ACL_PART) : undefined

const hasUsers = (manifest: Manifest): boolean => manifest.artifacts.some(({ role }) => role === ACL_PART)

function parseGraphPart({ part }: Artifact): GraphName {
  const [, db, name] = part.split('/')
  return { db: Number(db), name: decodeURIComponent(name ?? '') }
}

/** Returns the part name of a graph's export, encoded so that it is safe in a shell. */
export const graphPart = ({ db, name }: GraphName): string =>
  `graphs/${db}/${encodeURIComponent(name).replace(/[!'()*]/g, (character) => `%${character.charCodeAt(0).toString(16)}`)}`

export interface GraphName {
  db: number
  name: string
}

/** Returns a graph's key in the inventory. */
export const graphInventoryKey = ({ db, name }: GraphName): string => (db === 0 ? `graph ${name}` : `graph ${name} of db ${db}`)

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

/** Compares two inventories and returns one check per entry. Digests are compared only if both inventories have them. */
export function compareInventories(expected: Inventory, actual: Inventory): VerificationCheck[] {
  const names = [...new Set([...Object.keys(expected), ...Object.keys(actual)])].sort()
  return names.map((name) => {
    const [left, right] = [expected[name], actual[name]]
    const fields = [...new Set([...Object.keys(left ?? {}), ...Object.keys(right ?? {})])].filter(
      (field) => !DIGEST_FIELDS.includes(field) || (left?.[field] !== undefined && right?.[field] !== undefined),
    )
    const describe = (facts: Inventory[string] | undefined): string =>
      facts ? fields.map((field) => `${field} ${facts[field] ?? 0}`).join(', ') || 'there' : 'nothing'
    return { name, ok: describe(left) === describe(right), expected: describe(left), actual: describe(right) }
  })
}

/** Fields that exist only in inventories built at depth `digests`. */
const DIGEST_FIELDS: readonly string[] = ['digest']
