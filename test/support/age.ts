/** Generates age identities for tests with age-keygen. */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { run } from '../../src/util/process/run.ts'

export interface Identity {
  file: string
  recipient: string
}

/** Generates an identity and writes it to the file `name` in `dir`. */
export async function makeIdentity(
  dir: string,
  name = 'identity.txt',
  args: readonly string[] = [],
): Promise<Identity> {
  const file = join(dir, name)
  await writeFile(file, (await run({ program: 'age-keygen', args })).stdout, { mode: 0o600 })
  const recipient = /public key: (age1\w+)/.exec(await readFile(file, 'utf8'))?.[1]
  if (!recipient) throw new Error('age-keygen named no recipient')
  return { file, recipient }
}
