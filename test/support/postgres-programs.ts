/**
 * PostgreSQL's programs for tests that restore many dumps, where `initdb` would be the most expensive step of each
 * restore.
 */
import { existsSync } from 'node:fs'
import { chmod, mkdir, mkdtemp, readdir, rename, rm, symlink, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { createPostgresDir, POSTGRES_BIN, postgresCommand } from '../../scripts/toolbox/postgres.ts'
import { TEMPLATES_VARIABLE } from '../../scripts/toolbox/postgres-template.ts'
import { run } from '../../src/util/process/run.ts'

/** The options with which the driver creates a scratch cluster if the source's bootstrap role is `postgres`. */
const OPTIONS = '-U postgres -A trust -N -E UTF8 --locale=C --no-instructions'

/** The script runs in the sandbox, which can read `libexec` of its prefix. */
const initdbScript = (prefix: string) => `#!/bin/sh -e
[ "$*" = "-D $2 ${OPTIONS}" ] || exec ${POSTGRES_BIN}/initdb "$@"
umask 077
exec cp -r ${prefix}/libexec "$2"
`

/** Of several processes that create the directory, the first rename wins. */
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
    await writeFile(join(staging, 'bin', 'initdb'), initdbScript(prefix), { mode: 0o755 })
    const template = await createPostgresDir(join(staging, 'libexec'))
    await run(postgresCommand('initdb', ['-D', template, '--wal-segsize=1', ...OPTIONS.split(' ')]))
    await run({ program: 'chmod', args: ['-R', 'a+rX', template] })
    await rename(staging, prefix).catch(async (error: unknown) => {
      if (!existsSync(prefix)) throw error
      await rm(staging, { recursive: true })
    })
  }
  return join(prefix, 'bin')
}

/**
 * A `binDir` with the programs of `POSTGRES_BIN`. Its `initdb` copies a data directory that is created once per test
 * run. Outside a test run it is `POSTGRES_BIN` itself.
 */
export const CACHED_INITDB_BIN = await createBinDir()
