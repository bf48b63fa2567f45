import type { VerificationCheck, Inventory, Manifest } from '../../core/records.ts'
import { readInventory } from './facts.ts'
import type { VaultClient } from './server.ts'

const COMPARED_ENTRY = /^(mounts|auth methods|mount |auth |keys of )/

/** Compares the server with a manifest's inventory, with one check per entry. Key digests are compared only at depth `full`. */
export async function compareInventory(
  vault: VaultClient,
  { inventory = {} }: Pick<Manifest, 'inventory'>,
  depth: 'restore' | 'full',
  onProgress: () => void,
): Promise<VerificationCheck[]> {
  const { inventory: found } = await readInventory(vault, onProgress)
  return Object.keys(inventory)
    .filter((name) => COMPARED_ENTRY.test(name))
    .map((name) => {
      const expected = formatEntry(inventory[name], depth)
      const actual = found[name] ? formatEntry(found[name], depth) : 'not there, or the token may not see it'
      return { name, ok: actual === expected, expected, actual }
    })
}

/** Sorts the fields by name, because a stored manifest may order them differently. */
function formatEntry(facts: Inventory[string] = {}, depth: 'restore' | 'full'): string {
  return Object.entries(facts)
    .filter(([name]) => depth === 'full' || name !== 'digest')
    .sort(([a], [b]) => (a < b ? -1 : 1))
    .map(([name, value]) => `${name} ${value}`)
    .join(', ')
}
