/** wal-prune: an archive of no source loses what lies before the oldest base backup that its owner keeps. */
import type { Command } from 'commander'
import { listArchiveOwners } from '../../config/logs.ts'
import type { Config } from '../../config/schema.ts'
import { EXIT, HoldfastError } from '../../core/errors.ts'
import { selectWalFilesBefore } from '../../wal/before.ts'
import { listWalFiles } from '../../wal/contents.ts'
import { deleteWalFiles } from '../../wal/remove.ts'
import type { ActionWrapper } from '../build.ts'
import { formatBytes } from '../../core/readable.ts'
import { withArchive } from '../with-archive.ts'

/** Registers `wal-prune`, which deletes segments older than a given one from an archive that belongs to no source. */
export function addWalPruneCommand(program: Command, action: ActionWrapper): void {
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
  throw new HoldfastError(
    'POINT_PROTECTED',
    `Cannot prune ${archive} by hand: it is the log of ${owner}, whose recovery points may need it`,
    {
      object: archive,
      next: `set archives.${archive}.keep; see what that removes: holdfast prune ${owner} --dry-run`,
    },
  )
}
