/** Compares the inventory in a manifest with the inventory of a restored instance. */
import type { Inventory, VerificationCheck } from '../../core/records.ts'

/** The named values of one inventory entry, such as `{ messages: 10 }`. */
export type Facts = Inventory[string]

/**
 * Compares two versions of an inventory entry, regardless of the order of their facts. An undefined entry is reported as `missing`.
 *
 * @param ignored - Names of the facts to leave out, such as `digest` if the verification did not read the contents.
 */
export function compareFacts(name: string, expected?: Facts, actual?: Facts, ignored: readonly string[] = []): VerificationCheck {
  const [recorded, observed] = [expected, actual].map(
    (facts) =>
      facts &&
      Object.entries(facts)
        .filter(([fact]) => !ignored.includes(fact))
        .sort(([a], [b]) => (a < b ? -1 : 1)),
  )
  const format = (facts: typeof recorded) => (facts ? facts.map((fact) => fact.join(' ')).join(', ') || 'present' : 'missing')
  const ok = recorded !== undefined && JSON.stringify(recorded) === JSON.stringify(observed)
  return { name, ok, expected: format(recorded), actual: format(observed) }
}

/** Returns one check for each entry of either inventory, sorted by name. See `compareFacts` for `ignored`. */
export function compareInventories(expected: Inventory, actual: Inventory, ignored: readonly string[] = []): VerificationCheck[] {
  const names = Object.keys({ ...expected, ...actual }).sort()
  return names.map((name) => compareFacts(name, expected[name], actual[name], ignored))
}
