/**
 * Implements the `wal` commands, which do not need Temporal. A database runs them once per WAL segment, so keep the
 * imports light.
 */
import { constants } from 'node:os'
import { InvalidArgumentError, type OptionValues } from 'commander'
import { createVerifier } from '../../repository/catalog/signing.ts'
import { listRecipients, openSigner } from '../../repository/key-files.ts'
import { loadConfig } from '../../config/load.ts'
import { getConfigEntry, getSegmentNamePattern, listArchiveOwners } from '../../config/lookup.ts'
import type { Config } from '../../config/schema.ts'
import { formatColumns, formatBytes, parseDurationSeconds } from '../../core/format.ts'
import { errors, EXIT, messageOf } from '../../core/errors.ts'
import { createFailure } from '../../temporal/runs/plain-failure.ts'
import { openStore } from '../../repository/stores/open.ts'
import type { Store } from '../../repository/stores/store.ts'
import { deleteWalFiles, selectWalFilesBefore } from '../../repository/wal/prune.ts'
import { listIdentifiedWalFiles } from '../../repository/wal/clusters.ts'
import { getDataDirOfWalFile, readDataDirSystemId } from '../../repository/wal/system-id.ts'
import { summarizeWalArchive, type WalArchiveSummary } from '../../repository/wal/list.ts'
import { discardIfLocalIsLonger, fetchWal } from '../../repository/wal/fetch.ts'
import { type FetchableWalArchive, parseWalName, qualifyWalName } from '../../repository/wal/layout.ts'
import { pushWal } from '../../repository/wal/push.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import { AS_OF_OPTION, type CommandContext } from '../context.ts'
import type { CommandOutput } from '../output.ts'
import { fetchAhead, openWalSpool, pushAhead, type WalSpool } from '../../repository/wal/spool.ts'
import { STOP_SIGNALS } from '../../util/process/stop-signals.ts'

/** The exit code that PostgreSQL interprets as "the file is not in the archive". */
const EXIT_NOT_ARCHIVED = 1

/** Registers `wal push`, `wal fetch`, `wal list` and `wal prune`. */
export function addWalCommands(program: CliCommand): void {
  const wal = program.command('wal').description('archive, fetch, list and prune WAL segments')
  wal
    .command('push <archive> <path>')
    .description('archive one file; for archive_command')
    .handle(withArchive(pushFile))
  wal
    .command('fetch <archive> <name> <destination>')
    .description('fetch one file; for restore_command')
    .option(...AS_OF_OPTION)
    .handle(withArchive(fetchFile))
  wal
    .command('list <archive>')
    .description('summarize an archive; exits with 3 if segments are missing')
    .option(
      '--within <duration>',
      'also exit with 3 if the newest file is older than this, such as 5m',
      parseDurationOption,
    )
    .option('--records', 'read every record, and also exit with 3 if one is unreadable', false)
    .option(...AS_OF_OPTION)
    .handle(withArchive(listArchive))
  wal
    .command('prune <archive> <oldest>')
    .description('delete the segments before the oldest one to keep; for archive_cleanup_command')
    .option('--dry-run', 'show what would be deleted', false)
    .handle(withArchive(pruneArchive))
}

interface OpenedArchive {
  wal: FetchableWalArchive & { store: Store }
  config: Config
  output: CommandOutput
  signal: AbortSignal
  spool: WalSpool | undefined
}

async function pushFile(
  { wal, config, output, signal, spool }: OpenedArchive,
  { path }: OptionValues,
): Promise<number> {
  const recipients = listRecipients(config.encryption)
  const { compressionLevel } = getConfigEntry('archive', config.archives, wal.archive)
  const signer = await openSigner(config.signing)
  const archive = { ...wal, signer, recipients, compressionLevel }
  output.result(await pushWal(archive, path, signal), [])
  if (spool) await pushAhead(spool, archive, path, signal)
  return EXIT.ok
}

async function fetchFile(
  { wal, output, signal, spool }: OpenedArchive,
  { archive, name, destination }: OptionValues,
): Promise<number> {
  // PostgreSQL runs restore_command in the data directory. pg_rewind runs it elsewhere, but with a destination in
  // pg_wal.
  const systemId = (await readDataDirSystemId(getDataDirOfWalFile(destination))) ?? (await readDataDirSystemId('.'))
  const record = await fetchWal(wal, qualifyWalName(name, systemId), destination, signal)
  if (record && !(await discardIfLocalIsLonger(record, destination))) {
    output.result({ name, destination, plainBytes: record.artifact.plainBytes }, [])
    if (spool) await fetchAhead(spool, wal, { ...record, systemId, destination }, signal)
    return EXIT.ok
  }
  const failure = createFailure('NOT_FOUND', `${archive} has no ${name}`, {
    object: name,
    next: `holdfast wal list ${archive}`,
  })
  output.failure({ ...failure, exitCode: EXIT_NOT_ARCHIVED })
  return EXIT_NOT_ARCHIVED
}

async function listArchive(
  { wal, config, output, signal }: OpenedArchive,
  { archive, within, records }: OptionValues,
): Promise<number> {
  const summary = await summarizeWalArchive(wal, { names: getSegmentNamePattern(config, archive), records, signal })
  const { newestAt, series, unreadable = [] } = summary
  const stale = within !== undefined && (newestAt === null || Date.now() - Date.parse(newestAt) > within * 1000)
  const staleLine = newestAt === null ? 'STALE nothing is archived' : `STALE nothing since ${newestAt}`
  output.result({ archive, ...summary, stale }, [...formatArchiveContents(summary), stale ? staleLine : undefined])
  const hasGaps = [summary, ...series].some(({ gaps }) => gaps.length > 0)
  return hasGaps || stale || unreadable.length > 0 ? EXIT.degraded : EXIT.ok
}

async function pruneArchive(
  { wal, config, output, signal }: OpenedArchive,
  { archive, oldest, dryRun }: OptionValues,
): Promise<number> {
  requireNoOwner(config, archive)
  await wal.store.checkId?.()
  // PostgreSQL runs archive_cleanup_command in the data directory.
  const limit = qualifyWalName(oldest, await readDataDirSystemId('.'))
  const files = selectWalFilesBefore(await listIdentifiedWalFiles(wal), limit, archive)
  const locked = dryRun ? undefined : await deleteWalFiles(wal, files, () => signal.throwIfAborted())
  const removed = files.slice(0, locked === undefined ? undefined : files.findIndex(({ name }) => name === locked))
  const storedBytes = removed.reduce((sum, file) => sum + file.storedBytes, 0)
  const [first, last] = [removed[0], removed.at(-1)].map((file) => file && parseWalName(file.name).name)
  const summary = `${removed.length} files, ${formatBytes(storedBytes)}, ${dryRun ? 'would be deleted' : 'removed'}: ${first} to ${last}`
  output.result({ archive, oldest, dryRun, files: removed.length, storedBytes, first, last, locked }, [
    first === undefined ? 'nothing is older' : summary,
    locked && `LOCKED ${locked}: it and all later files are kept until its object lock expires`,
  ])
  return locked === undefined ? EXIT.ok : EXIT.degraded
}

/**
 * Parses a duration to seconds. Runs during argument parsing, so an invalid value fails before the repository is
 * opened.
 */
function parseDurationOption(text: string): number {
  try {
    return parseDurationSeconds(text)
  } catch (error) {
    throw new InvalidArgumentError(messageOf(error))
  }
}

/**
 * Throws POINT_PROTECTED if the WAL archive belongs to a source. Only retention may prune such an archive, because
 * retention knows which segments the recovery points need.
 */
function requireNoOwner(config: Config, archive: string): void {
  const [owner] = listArchiveOwners(config, archive)
  if (owner === undefined) return
  throw errors.pointProtected(
    `Cannot prune ${archive} manually: it is the WAL archive of ${owner}, whose recovery points may need it`,
    {
      object: archive,
      next: `set archives.${archive}.keepWithin; preview the result: holdfast prune ${owner} --dry-run`,
    },
  )
}

function formatArchiveContents({
  timelines,
  gaps,
  series,
  unread,
  others,
  pieces = 0,
  newestAt,
  unrecorded,
  unreadable,
}: WalArchiveSummary): string[] {
  const rows = timelines.map((t) => [
    String(t.timeline),
    t.first,
    t.last,
    String(t.segments),
    formatBytes(t.storedBytes),
    t.lastAt,
  ])
  const table = [['timeline', 'first', 'last', 'segments', 'stored', 'last archived'], ...rows]
  const clusters = ['cluster', ...timelines.flatMap(({ systemId }) => systemId ?? [])]
  if (clusters.length > 1) for (const [index, row] of table.entries()) row.unshift(clusters[index] ?? '')
  const rest = others - pieces - unread - series.reduce((sum, { files }) => sum + files, 0)
  return [
    ...(rows.length > 0 ? formatColumns(table) : []),
    ...gaps.map(
      ({ systemId, from, to, segments }) =>
        `MISSING ${qualifyWalName(from, systemId)}${segments > 1 ? ` to ${to}, ${segments} segments` : ''}`,
    ),
    ...series.flatMap(formatSeries),
    ...(rows.length + series.length + unread === 0 ? ['no segments'] : []),
    ...(unread > 0
      ? [`${unread} files without numbers in their names: Holdfast cannot tell whether any are missing`]
      : []),
    ...(pieces > 0 ? [`${pieces} streamed pieces of segments; the last upload was at ${newestAt}`] : []),
    ...(rest > 0 ? [`${rest} other files`] : []),
    ...(unrecorded > 0
      ? [`${unrecorded} unfinished files: they are being archived now, or the process that archived them was killed`]
      : []),
    ...(unreadable ?? []).map(({ name, code, message }) => `UNREADABLE ${name}: ${code}: ${message}`),
    ...(unreadable?.length === 0 ? ['every record was read'] : []),
  ]
}

function formatSeries({ form, counts, files, first, last, gaps }: WalArchiveSummary['series'][number]): string[] {
  const [numbering, unit] = counts === 'entries' ? ['by entry number', 'entries'] : [`in ${counts}`, 'segments']
  return [
    `${form}: counted ${numbering}, ${files} segments, ${first} to ${last}`,
    ...gaps.map(({ from, to, missing }) => {
      const range = from === to ? from : `${from} to ${to}, ${missing} ${unit}`
      return `MISSING ${counts === 'entries' && from === to ? 'entry ' : ''}${range}`
    }),
  ]
}

/**
 * Returns a command handler that opens the repository of a WAL archive, runs `use`, and closes the repository. After a
 * termination signal, the exit code is 128 plus the signal number, as in a shell. PostgreSQL recognizes its own
 * shutdown by that code.
 *
 * @throws NOT_FOUND if the archive or its repository is not configured.
 */
function withArchive(use: (opened: OpenedArchive, values: OptionValues) => Promise<number>) {
  return async ({ options, output }: CommandContext, values: OptionValues): Promise<number> => {
    const { archive } = values
    const config = await loadConfig(options.config)
    const { repository: name } = getConfigEntry('archive', config.archives, archive)
    const repository = getConfigEntry('repository', config.repositories, name)

    const controller = new AbortController()
    let signalNumber = 0
    const onSignal = (signal: NodeJS.Signals) => {
      signalNumber ||= constants.signals[signal]
      controller.abort()
    }
    for (const signal of STOP_SIGNALS) process.once(signal, onSignal)
    let store: Store | undefined
    try {
      store = await openStore(name, { ...repository, asOf: options.asOf })
      const wal = {
        archive,
        store,
        verifier: createVerifier(config.signing.publicKeys),
        identityFile: config.encryption.identityFile,
      }
      const spool = await openWalSpool(options.config)
      return await use({ wal, config, output, spool, signal: controller.signal }, values)
    } catch (error) {
      if (!controller.signal.aborted) throw error
      const exitCode = 128 + signalNumber
      output.failure({ ...createFailure('CANCELLED', `the operation on ${archive} was interrupted`), exitCode })
      return exitCode
    } finally {
      store?.close()
      for (const signal of STOP_SIGNALS) process.off(signal, onSignal)
    }
  }
}
