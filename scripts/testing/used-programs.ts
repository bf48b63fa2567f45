/** Finds out which external programs some test files use, so that a run of a few files installs only those. */
import { existsSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import { resolveImport } from '../lint/import-rules.ts'
import { PROGRAMS } from '../toolbox/programs.ts'

/** Holdfast itself runs these, so a test does not name them. */
const BASE_PROGRAMS = ['age', 'age-keygen', 'zstd', 'bwrap', 'setpriv', 'flock']
/** Maps the programs that only another program loads to the string that shows their use. */
const NEEDED_WITH: Record<string, string> = {
  ...Object.fromEntries(['runc', 'netavark', 'aardvark-dns', 'iptables', 'ip', 'nft'].map((name) => [name, 'podman'])),
  'pgextwlist.so': 'pgextwlist',
  nsupdate: 'named',
  dig: 'named',
}
/** These files name programs in order to install them. */
const INSTALLER = /^scripts\/toolbox\/(programs|pinned-programs|ensure|find)\.ts$/
/** vitest.config.ts starts a Temporal server for these files. */
const HAS_SHARED_TEMPORAL = /^test\/workflows\/|\.slow\.test\.ts$/

/**
 * Returns the names of the toolbox programs that the test files, or the helpers that they import, name in a string.
 * The result can contain a program that only an unused function of a helper runs. Unit tests use no program.
 *
 * @param files - Paths relative to `root`.
 */
export function listUsedPrograms(root: string, files: readonly string[]): Set<string> {
  const visited = new Set(files.filter((file) => !file.startsWith('test/unit/')))
  const used = new Set(visited.size > 0 ? BASE_PROGRAMS : [])
  for (const file of visited) {
    const source = readFileSync(join(root, file), 'utf8').replace(/^import type [^']*'.*/gm, '')
    if (HAS_SHARED_TEMPORAL.test(file)) used.add('temporal')
    for (const { name } of PROGRAMS) if (namesProgram(file, source, name)) used.add(name)

    // Besides imports, this finds the scripts that a test starts as child processes.
    for (const [specifier] of source.matchAll(/(?<=')\.\.?\/[^'\s]+\.ts(?=')/g)) {
      const helper = resolveImport(file, specifier) ?? ''
      if (/^(test|scripts)\//.test(helper) && !INSTALLER.test(helper) && existsSync(join(root, helper)))
        visited.add(helper)
    }
  }
  return used
}

function namesProgram(file: string, source: string, name: string): boolean {
  const [, version, suffix = ''] = /^postgres-(\d+)(-\w+)?$/.exec(name) ?? []
  if (version === undefined) return source.includes(`'${name}'`) || source.includes(`'${NEEDED_WITH[name] ?? name}'`)

  // A test selects another PostgreSQL server by its name or by its version. The toolbox only lists the versions.
  const pattern = `postgres-(${version}|\\$\\{\\w+\\})${suffix}['\`]|version: '?${version}${suffix}[', ]|[[ ]${version}${suffix}(, \\d+)*\\] as const`
  return file.startsWith('test/') && new RegExp(pattern).test(source)
}
