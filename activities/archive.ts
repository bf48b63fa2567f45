/** How the archive of a pair takes and gives WAL on one host, from the configuration of its physical source. */
import { dirname } from 'node:path'
import type { Config, FailoverGroupConfig } from '../src/config/schema.ts'
import type { Command } from '../src/process/command.ts'
import { run } from '../src/process/run.ts'
import { changeOwner, resolvePostgresUser } from '../src/drivers/postgres-common/folder.ts'
import type { ArchivePush } from '../src/failover/database/drain.ts'
import { withControlFileDir } from '../src/failover/database/control-data.ts'
import { getRebuildPaths } from '../src/failover/database/rebuild-folders.ts'
import type { Site } from '../src/failover/database/site.ts'
import type { ArchiveGet } from '../src/failover/database/wal-files.ts'

/** The pgBackRest commands that write and read the WAL archive of a failover group on one site. */
export interface SiteWalCommands {
  push: ArchivePush
  get: ArchiveGet
  /** The `restore_command` for a rewind, which runs in a directory next to the data directory. PostgreSQL expands `%f` and `%p`. */
  restoreCommand: string
}

/** Builds the archive commands from the group's `postgres-physical` source. Returns undefined if the group has no such source. */
export function createWalCommands(config: Config, group: FailoverGroupConfig, site: Site): SiteWalCommands | undefined {
  const source = group.source ? config.sources[group.source] : undefined
  if (source?.driver !== 'postgres-physical') return undefined
  const configFile = site.pgbackrestConfig ?? source.pgbackrestConfig
  const user = resolvePostgresUser(site.osUser)
  const base = [
    `--config=${configFile}`,
    `--stanza=${source.stanza}`,
    '--log-level-file=off',
    '--log-level-console=off',
    '--log-level-stderr=warn',
  ]
  const command = (args: string[]): Command => ({ program: 'pgbackrest', args: [...base, ...args], cwd: '/', user, env: { LC_ALL: 'C' } })
  return {
    push: ({ path, pgPath }) => command([`--pg1-path=${pgPath}`, 'archive-push', path]),
    async get(segment, into) {
      if (user) await changeOwner(user, dirname(into))
      // pgBackRest exits with 1 if the archive lacks the segment. It also needs the control file, which a fenced site does not have in the
      // usual location.
      const { exitCode } = await withControlFileDir(site, (pgPath) =>
        run(command([`--pg1-path=${pgPath}`, 'archive-get', segment, into]), {
          accept: [0, 1],
          ...(site.signal && { signal: site.signal }),
        }),
      )
      return exitCode === 0
    },
    restoreCommand: `pgbackrest ${[...base, `--pg1-path=${getRebuildPaths(site.dataDir).rebuild}`].join(' ')} archive-get %f "%p"`,
  }
}
