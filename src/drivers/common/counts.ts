/** Totals of an inventory, for the `counts` of a capture. */
import type { Inventory } from '../../core/records.ts'

/** Sums a numeric fact over the entries whose name starts with `prefix`. Each entry contributes the first of `facts` that it has. */
export function sumFacts(inventory: Inventory, prefix: string, ...facts: string[]): number {
  return Object.entries(inventory)
    .filter(([name]) => name.startsWith(prefix))
    .reduce((sum, [, entry]) => sum + Number(facts.map((fact) => entry[fact]).find((value) => value !== undefined) ?? 0), 0)
}
