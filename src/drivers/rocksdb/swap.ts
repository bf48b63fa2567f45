import { readdir } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { formatKeyTimestamp } from '../../core/ids.ts'
import { run } from '../../process/run.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { until } from '../../process/wait.ts'
import { readJson, removeDurably, renameDurably, writeDurably } from '../../storage/durable.ts'
import type { InPlaceCommitResult } from '../driver.ts'
import type { RocksdbSourceConfig } from './config.ts'
import { findLockHolders, requireClosed } from './holders.ts'
import { exists, statIfExists } from './places.ts'

type StoreLocation = Pick<RocksdbSourceConfig, 'path' | 'service'>

export interface StoreSwapRequest {
  confirm: string
  /** The staging directory as `<name>/<inode>`. The swap refuses any other directory. */
  made: string
  /** Throws unless the live store matches the confirmed fingerprint. */
  confirmed(): Promise<void>
  signal?: AbortSignal
}

/** Records that a swap is in progress. */
interface SwapJournal {
  /** The path to which the old store is moved. All attempts use the same path. */
  kept: string
}

/**
 * Replaces the store with the staged copy by two renames. The store's path is missing in between, so a journal file next to it lets a retry
 * continue, or a rollback bring back the old store and restart its service.
 */
export async function swapStore(location: StoreLocation, request: StoreSwapRequest): Promise<InPlaceCommitResult> {
  const { path } = location
  const { confirm, made, signal } = request
  const [folder = '', inode] = made.split('/')
  const stagingDir = join(dirname(path), folder)
  if (String((await statIfExists(path))?.ino) === inode) return finishSwap(location, confirm)
  const journal = await readSwapJournal(path)
  if (!journal) await request.confirmed()
  else if (await exists(path)) await requireOriginalStore(path, journal, request)
  if (String((await statIfExists(stagingDir))?.ino) !== inode)
    throw new HoldfastError(
      'NOT_FOUND',
      `Cannot put the restored store in place: ${stagingDir} is missing, or belongs to another attempt`,
      {
        object: stagingDir,
        next: 'start the restore again',
      },
    )
  const kept = journal?.kept ?? `${path}_pre_restore_${formatKeyTimestamp(new Date()).slice(0, 15).replace('T', '_')}`
  await writeDurably(getJournalPath(path), JSON.stringify({ kept } satisfies SwapJournal))
  try {
    if (location.service) await runServiceCommand(location.service.stop, signal)
    await (location.service ? awaitClosed(path, signal) : requireClosed(path, STOP_PROGRAM_HINT))
    if (await exists(path)) await moveOldStore(path, kept)
    await renameDurably(stagingDir, path)
  } catch (error) {
    await rollBackSwap(location).catch((second: unknown) => {
      throw new HoldfastError('PROCESS_FAILED', `${messageOf(error)}; putting the old store back failed, too: ${messageOf(second)}`, {
        object: path,
        cause: error,
        retryable: false,
      })
    })
    throw error
  }
  return finishSwap(location, confirm)
}

/**
 * Called if a journal and a store both exist. If the old store was already moved away, another program has recreated the path, and this
 * throws STORE_CONFLICT. Otherwise it checks the confirmation again.
 */
async function requireOriginalStore(path: string, { kept }: SwapJournal, { confirmed }: StoreSwapRequest): Promise<void> {
  if (!(await exists(kept))) return confirmed()
  throw new HoldfastError(
    'STORE_CONFLICT',
    `Cannot replace ${path}: another program created it again meanwhile; the old store is at ${kept}`,
    {
      object: path,
      next: `stop the program that created it, move the folder away, and start the restore again`,
    },
  )
}

/**
 * Moves the old store to `kept`. If a process has opened it since the last check, moves it back and throws, because that process would
 * silently write to the old store.
 */
async function moveOldStore(path: string, kept: string): Promise<void> {
  await renameDurably(path, kept)
  if ((await findLockHolders(kept)).length > 0) await renameDurably(kept, path)
  await requireClosed(path, STOP_PROGRAM_HINT)
}

/** Waits for the lock to be released, which can take a moment after the stop command returns. */
async function awaitClosed(path: string, signal: AbortSignal | undefined): Promise<void> {
  const closed = async () => (await findLockHolders(path)).length === 0
  await until(closed, { timeoutMs: CLOSE_TIMEOUT_MS, what: `${path} to be closed`, ...(signal && { signal }) }).catch(
    async (error: unknown) => {
      await requireClosed(path, STOP_PROGRAM_HINT)
      throw error
    },
  )
}
const CLOSE_TIMEOUT_MS = 10_000
const STOP_PROGRAM_HINT = 'stop that program, then start the restore again'

async function finishSwap(location: StoreLocation, confirm: string): Promise<InPlaceCommitResult> {
  const { path, service } = location
  const kept = await findOldStore(path, confirm)
  const problem = service && (await readSwapJournal(path)) ? await tryStartService(service.start) : undefined
  await removeDurably(getJournalPath(path))
  return {
    database: path,
    ...(kept && { keptAs: kept }),
    notes: [
      ...(kept ? [`the old store is kept at ${kept}. To delete it: rm -r ${quoteShellArg(kept)}`] : []),
      ...(service ? [] : [`you can now start the program that uses ${path}`]),
    ],
    ...(problem !== undefined && { warnings: [`${path} was restored, but starting its program failed: ${problem}`] }),
  }
}

/** Finds the old store by the inode in the confirmed fingerprint, which a rename does not change. */
async function findOldStore(path: string, confirm: string): Promise<string | undefined> {
  const inode = confirm.slice(path.length + 1)
  const names = (await readdir(dirname(path))).filter((name) => name.startsWith(`${basename(path)}_pre_restore_`))
  for (const name of names) if (String((await statIfExists(join(dirname(path), name)))?.ino) === inode) return join(dirname(path), name)
  return undefined
}

async function tryStartService(start: readonly string[]): Promise<string | undefined> {
  return runServiceCommand(start).then(
    () => undefined,
    (error: unknown) => messageOf(error),
  )
}

/** Rolls back an unfinished swap and restarts the service. Does nothing if no swap is in progress. */
export async function rollBackSwap(location: StoreLocation): Promise<void> {
  const { path } = location
  const journal = await readSwapJournal(path)
  if (!journal) return
  if (!(await exists(path)) && (await exists(journal.kept))) await renameDurably(journal.kept, path)
  const problem = location.service && (await tryStartService(location.service.start))
  await removeDurably(getJournalPath(path))
  if (problem !== undefined)
    throw new HoldfastError('PROCESS_FAILED', `Cannot start the program that uses ${path} again: ${problem}`, {
      object: path,
      retryable: false,
    })
}

const getJournalPath = (path: string): string => `${path}.restore-under-way`

const readSwapJournal = (path: string): Promise<SwapJournal | undefined> => readJson<SwapJournal>(getJournalPath(path))

async function runServiceCommand([program = '', ...args]: readonly string[], signal?: AbortSignal): Promise<void> {
  await run({ program, args }, { timeoutMs: SERVICE_TIMEOUT_MS, ...(signal && { signal }) })
}
const SERVICE_TIMEOUT_MS = 300_000
