/**
 * Implements `wal-push`, `wal-fetch`, `wal-list` and `wal-prune`. They do not need Temporal. A database calls them once per WAL segment, so
 * keep the imports light.
 */
import { constants } from 'node:os'
import { type Command, InvalidArgumentError } from 'commander'
import { createVerifier } from '../../repository/catalog/signing.ts'
import { listRecipients, openSigner } from '../../config/keys.ts'
import { loadConfig } from '../../config/load.ts'
import { getSegmentNamePattern, listArchiveOwners } from '../../config/lookup.ts'
import type { Config } from '../../config/schema.ts'
import { formatBytes, parseDurationSeconds } from '../../core/format.ts'
import { errors, EXIT, messageOf } from '../../core/errors.ts'
import { createFailure } from '../../temporal/runs/plain-failure.ts'
import { openStore } from '../../repository/stores/open.ts'
import type { Store } from '../../repository/stores/store.ts'
import { deleteWalFiles, selectWalFilesBefore } from '../../repository/wal/prune.ts'
import { listWalFiles, summarizeWalArchive, type WalArchiveSummary } from '../../repository/wal/list.ts'
import { fetchWal } from '../../repository/wal/fetch.ts'
import type { ReadableWalArchive } from '../../repository/wal/layout.ts'
import { pushWal } from '../../repository/wal/push.ts'
import type { ActionWrapper, CommandGroup } from '../build-program.ts'
import type { CommandContext } from '../context.ts'
import { formatColumns } from '../output.ts'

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

/** Registers `wal-prune`, which deletes segments older than a given one from an archive that belongs to no source. */
function addWalPruneCommand(program: Command, action: ActionWrapper): void {
  program
    .command('wal-prune <archive> <oldest>')
    .description('delete the log before the oldest segment to keep; for archive_cleanup_command')
    .option('--dry-run', 'show what would be deleted', false)
    .action(
      action((context, archive: string, oldest: string, { dryRun }: { dryRun: boolean }) =>
        withArchive(context, archive, async ({ store, config, signal }) => {
          requireNoOwner(config, archive)
          await store.checkId?.()
          const files = selectWalFilesBefore((await listWalFiles({ archive, store })).held, oldest, archive)
          const locked = dryRun ? undefined : await deleteWalFiles({ archive, store }, files, () => signal.throwIfAborted())
          const removed = files.slice(0, locked === undefined ? undefined : files.findIndex(({ name }) => name === locked))
          const storedBytes = removed.reduce((sum, file) => sum + file.storedBytes, 0)
          const [first, last] = [removed[0]?.name, removed.at(-1)?.name]
          context.output.result({ archive, oldest, dryRun, files: removed.length, storedBytes, first, last, locked }, [
            first === undefined
              ? 'nothing is older'
              : `${removed.length} files, ${formatBytes(storedBytes)}, ${dryRun ? 'would go' : 'removed'}: ${first} to ${last}`,
            ...(locked === undefined ? [] : [`LOCKED ${locked}: it and what comes after it stay until its object lock ends`]),
          ])
          return locked === undefined ? EXIT.ok : EXIT.degraded
        }),
      ),
    )
}

/**
 * Refuses to prune the archive of a source. Retention prunes it instead, because retention knows which segments the recovery points need.
 */
function requireNoOwner(config: Config, archive: string): void {
  const [owner] = listArchiveOwners(config, archive)
  if (owner === undefined) return
  throw errors.pointProtected(`Cannot prune ${archive} by hand: it is the log of ${owner}, whose recovery points may need it`, {
    object: archive,
    next: `set archives.${archive}.keep; see what that removes: holdfast prune ${owner} --dry-run`,
  })
}

function formatArchiveContents({ timelines, gaps, series, unread, others, unrecorded, unreadable }: WalArchiveSummary): string[] {
  const rows = timelines.map((t) => [String(t.timeline), t.first, t.last, String(t.segments), formatBytes(t.storedBytes), t.lastAt])
  const rest = others - unread - series.reduce((sum, { files }) => sum + files, 0)
  return [
    ...(rows.length > 0 ? formatColumns([['timeline', 'first', 'last', 'segments', 'stored', 'last archived'], ...rows]) : []),
    ...gaps.map(({ from, to, segments }) => `MISSING ${from}${segments > 1 ? ` to ${to}, ${segments} segments` : ''}`),
    ...series.flatMap(formatSeries),
    ...(rows.length + series.length + unread === 0 ? ['no segments'] : []),
    ...(unread > 0 ? [`${unread} files without numbers in their names: Holdfast cannot tell whether any are missing`] : []),
    ...(rest > 0 ? [`${rest} other files`] : []),
    ...(unrecorded > 0 ? [`${unrecorded} unfinished files: they are being archived now, or their wal-push was killed`] : []),
    ...(unreadable ?? []).map(({ name, code, message }) => `UNREADABLE ${name}: ${code}: ${message}`),
    ...(unreadable?.length === 0 ? ['every record was read'] : []),
  ]
}

function formatSeries({ form, counts, files, first, last, gaps }: WalArchiveSummary['series'][number]): string[] {
  const [how, what] = counts === 'entries' ? ['by their entries', 'entries'] : [`in ${counts}`, 'segments']
  return [
    `${form}: counted ${how}, ${files} segments, ${first} to ${last}`,
    ...gaps.map(({ from, to, missing }) => {
      const which = from === to ? from : `${from} to ${to}, ${missing} ${what}`
      return `MISSING ${counts === 'entries' && from === to ? 'entry ' : ''}${which}`
    }),
  ]
}

export interface OpenedArchive {
  reading: ReadableWalArchive
  store: Store
  config: Config
  signal: AbortSignal
}

/**
 * Opens the repository of an archive, runs `use`, and closes the repository.
 *
 * @returns The exit code of `use`, or 128 plus the signal number if a signal interrupted it.
 * @throws NOT_FOUND if the archive or its repository is not configured.
 */
async function withArchive(context: CommandContext, archive: string, use: (opened: OpenedArchive) => Promise<number>): Promise<number> {
  const config = await loadConfig(context.options.config)
  const { repository: name } = getArchiveConfig(config, archive)
  const repository = config.repositories[name]
  if (!repository) throw errors.notFound(`the archive "${archive}" has no repository in holdfast.yaml`, { object: archive })
  const stop = listenForStopSignals()
  try {
    const store = await openStore(name, repository)
    try {
      const verifier = createVerifier(config.signing.publicKeys)
      return await use({ reading: { archive, store, verifier }, store, config, signal: stop.signal })
    } finally {
      store.close()
    }
  } catch (error) {
    if (!stop.signal.aborted) throw error
    const exitCode = stop.exitCode()
    context.output.failure({ ...createFailure('CANCELLED', `stopped before ${archive} was finished`), exitCode })
    return exitCode
  } finally {
    stop.end()
  }
}

function getArchiveConfig({ archives }: Config, name: string): Config['archives'][string] {
  const archive = archives[name]
  if (archive) return archive
  const next = `choose one of archives in holdfast.yaml: ${Object.keys(archives).join(', ') || 'it has none'}`
  throw errors.notFound(`there is no archive "${name}"`, { object: name, next })
}

const STOP_SIGNALS = ['SIGINT', 'SIGTERM', 'SIGHUP'] as const

/**
 * Turns termination signals into an abort signal. The exit code is 128 plus the signal number, as in a shell, because PostgreSQL uses it to
 * recognize its own shutdown.
 */
function listenForStopSignals(): { signal: AbortSignal; exitCode(): number; end(): void } {
  const stop = new AbortController()
  let number = 0
  const onSignal = (name: NodeJS.Signals) => {
    number ||= constants.signals[name]
    stop.abort()
  }
  for (const name of STOP_SIGNALS) process.once(name, onSignal)
  return {
    signal: stop.signal,
    exitCode: () => 128 + number,
    end: () => {
      for (const name of STOP_SIGNALS) process.off(name, onSignal)
    },
  }
}
