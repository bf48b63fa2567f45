/**
 * Implements `wal-push`, `wal-fetch`, `wal-list` and `wal-prune`. They do not need Temporal. A database calls them once per WAL segment, so
 * keep the imports light.
 */
import { type Command, InvalidArgumentError } from 'commander'
import { getSegmentNamePattern } from '../../config/logs.ts'
import { openSigner } from '../../config/signer.ts'
import { listRecipients } from '../../config/recipients.ts'
import { parseDurationSeconds } from '../../core/duration.ts'
import { EXIT, messageOf } from '../../core/errors.ts'
import { type WalArchiveSummary, summarizeWalArchive } from '../../wal/contents.ts'
import { fetchWal } from '../../wal/fetch.ts'
import { pushWal } from '../../wal/push.ts'
import type { ActionWrapper, CommandGroup } from '../build.ts'
import { createFailure } from '../../runs/plain-failure.ts'
import { formatArchiveContents } from '../wal-contents.ts'
import { getArchiveConfig, withArchive } from '../with-archive.ts'
import { addWalPruneCommand } from './wal-prune.ts'

/** The exit code that PostgreSQL interprets as "the file is not in the archive". */
const EXIT_NOT_ARCHIVED = 1

/** The WAL commands under their help heading. */
export const WAL_COMMAND_GROUP: Readonly<Record<string, CommandGroup>> = { 'A log that an engine ships:': addWalCommands }

function addWalCommands(program: Command, action: ActionWrapper): void {
  program
    .command('wal-push <archive> <path>')
    .description('archive one file of a log; for archive_command')
    .action(
      action((context, archive: string, path: string) =>
        withArchive(context, archive, async ({ reading, store, config, signal }) => {
          const { signing, encryption } = config
          const recipients = listRecipients(encryption)
          const { compressionLevel } = getArchiveConfig(config, archive)
          const signer = await openSigner(signing)
          const pushed = await pushWal({ ...reading, store, signer, recipients, compressionLevel }, path, signal)
          context.output.result(pushed, [])
          return EXIT.ok
        }),
      ),
    )

  program
    .command('wal-fetch <archive> <name> <destination>')
    .description('fetch one file of a log; for restore_command')
    .action(
      action((context, archive: string, name: string, destination: string) =>
        withArchive(context, archive, async ({ reading, config, signal }) => {
          const { identityFile } = config.encryption
          const record = await fetchWal({ ...reading, identityFile }, name, destination, signal)
          if (record) {
            context.output.result({ name, destination, plainBytes: record.artifact.plainBytes }, [])
            return EXIT.ok
          }
          const next = `see what it has: holdfast wal-list ${archive}`
          const failure = createFailure('NOT_FOUND', `${archive} has no ${name}`, { object: name, next })
          context.output.failure({ ...failure, exitCode: EXIT_NOT_ARCHIVED })
          return EXIT_NOT_ARCHIVED
        }),
      ),
    )

  program
    .command('wal-list <archive>')
    .description('list what a log archive has; exit code 3 if segments are missing')
    .option('--within <duration>', 'exit code 3 also if the newest file is older, like 5m', parseDurationOption)
    .option('--records', 'read every record; exit code 3 also if one cannot be read', false)
    .action(
      action((context, archive: string, options: { within?: number; records: boolean }) =>
        withArchive(context, archive, async ({ reading, config, signal }) => {
          const { records } = options
          const contents = await summarizeWalArchive(reading, { names: getSegmentNamePattern(config, archive), records, signal })
          const stale = isStale(contents, options.within)
          const staleLines = stale
            ? [`STALE ${contents.newestAt === null ? 'nothing is archived' : `nothing since ${contents.newestAt}`}`]
            : []
          context.output.result({ archive, ...contents, stale }, [...formatArchiveContents(contents), ...staleLines])
          const gaps = [contents, ...contents.series].some((one) => one.gaps.length > 0)
          const unreadable = (contents.unreadable ?? []).length > 0
          return gaps || stale || unreadable ? EXIT.degraded : EXIT.ok
        }),
      ),
    )

  addWalPruneCommand(program, action)
}

/** Parses a duration to seconds. Runs during argument parsing, so an invalid value fails before the repository is opened. */
function parseDurationOption(text: string): number {
  try {
    return parseDurationSeconds(text)
  } catch (error) {
    throw new InvalidArgumentError(messageOf(error))
  }
}

const isStale = ({ newestAt }: WalArchiveSummary, limit: number | undefined): boolean =>
  limit !== undefined && (newestAt === null || Date.now() - Date.parse(newestAt) > limit * 1000)
