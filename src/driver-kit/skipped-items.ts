/** Reports the items that a restore with the option `skipUnrestorable` left out. */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { plural } from '../core/format.ts'
import type { Warning } from '../core/warnings.ts'

const MAX_NAMES = 20

/**
 * Writes the names to a file in the instance's directory, one per line, and returns the warnings for the result of the
 * restore.
 */
export async function reportSkippedItems(dir: string, names: readonly string[]): Promise<Warning[]> {
  if (names.length === 0) return []
  const file = join(dir, 'damaged.txt')
  await writeFile(file, `${names.join('\n')}\n`, { mode: 0o600 })
  const listed = `${names.slice(0, MAX_NAMES).join(', ')}${names.length > MAX_NAMES ? ', and more' : ''}`
  const message = `${plural(names.length, 'item')} could not be restored, because the backup is damaged: ${listed}. The complete list is in ${file}`
  return [{ id: 'damaged-skipped', message }]
}
