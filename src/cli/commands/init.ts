/** Implements the commands that initialize an installation: `init`, `repository init` and `repository attach`. */
import type { Command } from 'commander'
import { messageOf } from '../../core/errors.ts'
import { findBinDir } from '../../drivers/postgres-common/programs.ts'
import type { CommandContext } from '../context.ts'
import { createInstallation, planInitPaths } from '../init/files.ts'
import { INIT_EXAMPLE, findServer } from '../init/find-server.ts'
import type { DiscoveredServer } from '../init/look-at-server.ts'
import { formatBytes } from '../../core/readable.ts'
import { formatColumns } from '../output.ts'
import type { ActionWrapper } from '../program.ts'

interface InitCommandOptions {
  keys?: string
  /** False with --no-connection. */
  connection?: string | boolean
}

/** Registers `init`, which inspects a PostgreSQL server and writes a configuration that backs up its databases. */
export function addInitCommand(program: Command, action: ActionWrapper): void {
  program
    .command('init')
    .description('write a configuration for the databases of a PostgreSQL server')
    .option('--connection <string>', 'connect to this server, postgres://…; by default PGHOST or a local one')
    .option('--no-connection', 'write a template to fill in, without looking for a server')
    .option('--keys <folder>', 'write the keys to this new folder; by default "keys" next to the configuration')
    .action(action(runInit))
}

async function runInit(context: CommandContext, { keys, connection }: InitCommandOptions): Promise<void> {
  const files = await planInitPaths({ config: context.options.config, keys })
  const server =
    connection === false ? undefined : await findServer({ connection: typeof connection === 'string' ? connection : undefined })
  const done = await createInstallation(files, server)
  const { place, version, databases, warnings } = server ?? {}
  context.output.result({ ...done, ...(server && { server: { place, version, databases, warnings } }) }, [
    ...(server ? await formatServerSummary(server, done.sources) : []),
    ...(server || connection === false
      ? []
      : [`Found no PostgreSQL server on this machine. To have the sources filled in, remove the new files and run ${INIT_EXAMPLE}`]),
    `Wrote ${done.config}`,
    `The repository is ${done.repository}, with the ID ${done.repositoryId}`,
    `Wrote ${[done.identityFile, done.signingKeyFile, done.passwordFile].filter(Boolean).join(', ')}, which only you can read`,
    ...done.keepSafe,
    ...done.next,
  ])
}

async function formatServerSummary(
  { place, version, databases, warnings }: DiscoveredServer,
  sources: { source: string; database: string }[],
): Promise<string[]> {
  const rows = databases.map(({ name, bytes: size, leftOut }) => [
    `  ${name}`,
    size === undefined ? '' : formatBytes(size),
    leftOut === undefined ? `source ${sources.find(({ database }) => database === name)?.source}` : `left out: ${leftOut}`,
  ])
  return [
    `PostgreSQL ${version} at ${place}`,
    ...formatColumns(rows),
    ...warnings.map((warning) => `warning: ${warning}`),
    ...(await warnAboutMissingPrograms(version)),
  ]
}

/**
 * Returns a warning if the PostgreSQL programs for this version are missing. Backups need `pg_dump`, and verification needs the server
 * programs.
 */
async function warnAboutMissingPrograms(version: string): Promise<string[]> {
  try {
    await findBinDir({ version, newer: true, server: true })
    return []
  } catch (error) {
    return [`warning: ${messageOf(error)}`, `  ${(error as { next?: string }).next}`]
  }
}
