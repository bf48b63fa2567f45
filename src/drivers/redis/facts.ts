/** The inventory of a point, as names and comparisons. */
import { blake3 } from '@napi-rs/blake-hash'
import type { VerificationCheck, Inventory } from '../../core/records.ts'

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
