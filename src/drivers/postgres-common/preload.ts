/** Libraries that a private instance needs from its start, as its contents cannot be used or made without them. */
import { readdir, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'

/** They watch what a server does, and do nothing of their own: any other library could reach out of a copy. */
const HARMLESS = ['pg_stat_statements', 'pgaudit']
/** In the data directory, for every start of the instance. */
const FILE = 'holdfast.preload'

/** Chooses those of the extensions that were recorded with the contents, as far as they are installed here. The caller keeps `more` from acting. */
export async function choosePreload(
  dataDir: string,
  binDir: string,
  versions: Readonly<Record<string, string>>,
  more: readonly string[] = [],
): Promise<void> {
  const wanted = [...HARMLESS, ...more].filter((name) => versions[`extension ${name}`] !== undefined)
  const installed = wanted.length > 0 ? await librariesBeside(binDir) : []
  await writeFile(join(dataDir, FILE), wanted.filter((name) => installed.includes(`${name}.so`)).join())
}

export const preloadOf = (dataDir: string): Promise<string> => readFile(join(dataDir, FILE), 'utf8').catch(() => '')

/** Packages and builds put them in different places: the right one has the library that every server has. */
async function librariesBeside(binDir: string): Promise<string[]> {
  for (const folder of ['lib', 'lib/postgresql', 'lib64/pgsql']) {
    const found = await readdir(join(binDir, '..', folder)).catch(() => [] as string[])
    if (found.includes('plpgsql.so')) return found
  }
  return []
}
