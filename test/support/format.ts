/** Extracts shell commands verbatim from docs/format.md. */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'

const FORMAT = join(import.meta.dirname, '../../docs/format.md')

export async function commandOf(name: string): Promise<string> {
  const found = new RegExp(`^\`\`\`sh ${name}\n(.*?)^\`\`\``, 'ms').exec(await readFile(FORMAT, 'utf8'))
  if (!found?.[1]) throw new Error(`docs/format.md has no commands "${name}"`)
  return found[1]
}
