/** PostgreSQL's programs for tests that restore many dumps, where `initdb` would be the most expensive step of each restore. */
import { existsSync } from 'node:fs'
import { chmod, mkdir, mkdtemp, readdir, rename, rm, symlink, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { POSTGRES_BIN } from '../../scripts/toolbox/postgres.ts'
import { TEMPLATES_VARIABLE } from '../../scripts/toolbox/postgres-template.ts'

/** Expects `-D DIR` first. Of several processes that create the same template, the first rename wins. */
const initdbScript = (templates: string) => `#!/bin/sh -e
[ "$1" = -D ] || exec ${POSTGRES_BIN}/initdb "$@"
target=$2
shift 2
template="${templates}/scratch-$(echo "$*" | cksum | tr ' ' -)"
if [ ! -d "$template" ]; then
  ${POSTGRES_BIN}/initdb -D "$template.$$" --wal-segsize=1 "$@"
  mv -T "$template.$$" "$template" 2>/dev/null || rm -r "$template.$$"
fi
exec cp -a "$template" "$target"
`

async function createBinDir(): Promise<string> {
  const templates = process.env[TEMPLATES_VARIABLE]
  if (!templates) return POSTGRES_BIN
  const prefix = join(templates, 'programs')
  if (!existsSync(prefix)) {
    const staging = await mkdtemp(`${prefix}.`)
    await chmod(staging, 0o755)
    await mkdir(join(staging, 'bin'))
    // The driver looks for libraries to preload next to the programs.
    await symlink(join(POSTGRES_BIN, '..', 'lib'), join(staging, 'lib'))
    for (const name of await readdir(POSTGRES_BIN))
      if (name !== 'initdb') await symlink(join(POSTGRES_BIN, name), join(staging, 'bin', name))
    await writeFile(join(staging, 'bin', 'initdb'), initdbScript(templates), { mode: 0o755 })
    await rename(staging, prefix).catch(async (error: unknown) => {
      if (!existsSync(prefix)) throw error
      await rm(staging, { recursive: true })
    })
  }
  return join(prefix, 'bin')
}

/**
 * A `binDir` with the programs of `POSTGRES_BIN`. Its `initdb` runs the real one once per test run and set of options, and copies
 * that data directory afterwards. Outside a test run it is `POSTGRES_BIN` itself.
 */
export const CACHED_INITDB_BIN = await createBinDir()
