import { readdir } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { stamp } from '../../core/ids.ts'
import { run } from '../../process/run.ts'
import { shellWord } from '../../core/shell.ts'
import { until } from '../../process/wait.ts'
import { readJson, removeDurably, renameDurably, writeDurably } from '../../storage/durable.ts'
import type { Swapped } from '../driver.ts'
import type { RocksdbSourceConfig } from './config.ts'
import { holdersOf, requireClosed } from './holders.ts'
import { exists, statOf } from './places.ts'

type Place = Pick<RocksdbSourceConfig, 'path' | 'service'>

export interface Swap {
  confirm: string
  /** The staging directory as `<name>/<inode>`. The swap refuses any other directory. */
  made: string
  /** Throws unless the live store matches the confirmed fingerprint. */
  confirmed(): Promise<void>
  signal?: AbortSignal
}

/** Records that a swap is in progress. */
interface Under {
  /** The path to which the old store is moved. All attempts use the same path. */
  kept: string
}

/**
 * Replaces the store with the staged copy by two renames. The store's path is missing in between, so a journal file next to it lets a retry
 * continue, or a rollback bring back the old store and restart its service.
 */
export async function swap(place: Place, wanted: Swap): Promise<Swapped> {
  const { path } = place
  const { confirm, made, signal } = wanted
  const [folder = '', inode] = made.split('/')
  const aside = join(dirname(path), folder)
  if (String((await statOf(path))?.ino) === inode) return finish(place, confirm)
  const under = await begun(path)
  if (!under) await wanted.confirmed()
  else if (await exists(path)) await requireSame(path, under, wanted)
  if (String((await statOf(aside))?.ino) !== inode)
    throw new HoldfastError('NOT_FOUND', `Cannot put the restored store in place: ${aside} is missing, or belongs to another attempt`, {
      object: aside,
      next: 'start the restore again',
    })
  const kept = under?.kept ?? `${path}_pre_restore_${stamp(new Date()).slice(0, 15).replace('T', '_')}`
  await writeDurably(noteOf(path), JSON.stringify({ kept } satisfies Under))
  try {
    if (place.service) await call(place.service.stop, signal)
    await (place.service ? awaitClosed(path, signal) : requireClosed(path, CLOSE))
    if (await exists(path)) await setAside(path, kept)
    await renameDurably(aside, path)
  } catch (error) {
    await putBack(place).catch((second: unknown) => {
      throw new HoldfastError('PROCESS_FAILED', `${messageOf(error)}; putting the old store back failed, too: ${messageOf(second)}`, {
        object: path,
        cause: error,
        retryable: false,
      })
    })
    throw error
  }
  return finish(place, confirm)
}

/**
 * Called if a journal and a store both exist. If the old store was already moved away, another program has recreated the path, and this
 * throws STORE_CONFLICT. Otherwise it checks the confirmation again.
 */
async function requireSame(path: string, { kept }: Under, { confirmed }: Swap): Promise<void> {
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
async function setAside(path: string, kept: string): Promise<void> {
  await renameDurably(path, kept)
  if ((await holdersOf(kept)).length > 0) await renameDurably(kept, path)
  await requireClosed(path, CLOSE)
}

/** Waits for the lock to be released, which can take a moment after the stop command returns. */
async function awaitClosed(path: string, signal: AbortSignal | undefined): Promise<void> {
  const closed = async () => (await holdersOf(path)).length === 0
  await until(closed, { timeoutMs: LETTING_GO_MS, what: `${path} to be closed`, ...(signal && { signal }) }).catch(
    async (error: unknown) => {
      await requireClosed(path, CLOSE)
      throw error
    },
  )
}
const LETTING_GO_MS = 10_000
const CLOSE = 'stop that program, then start the restore again'

async function finish(place: Place, confirm: string): Promise<Swapped> {
  const { path, service } = place
  const kept = await keptOf(path, confirm)
  const problem = service && (await begun(path)) ? await startProblem(service.start) : undefined
  await removeDurably(noteOf(path))
  return {
    database: path,
    ...(kept && { keptAs: kept }),
    notes: [
      ...(kept ? [`the old store is kept at ${kept}. To delete it: rm -r ${shellWord(kept)}`] : []),
      ...(service ? [] : [`you can now start the program that uses ${path}`]),
    ],
    ...(problem !== undefined && { warnings: [`${path} was restored, but starting its program failed: ${problem}`] }),
  }
}

/** Finds the old store by the inode in the confirmed fingerprint, which a rename does not change. */
async function keptOf(path: string, confirm: string): Promise<string | undefined> {
  const wanted = confirm.slice(path.length + 1)
  const names = (await readdir(dirname(path))).filter((name) => name.startsWith(`${basename(path)}_pre_restore_`))
  for (const name of names) if (String((await statOf(join(dirname(path), name)))?.ino) === wanted) return join(dirname(path), name)
  return undefined
}

async function startProblem(start: readonly string[]): Promise<string | undefined> {
  return call(start).then(
    () => undefined,
    (error: unknown) => messageOf(error),
  )
}

/** Rolls back an unfinished swap and restarts the service. Does nothing if no swap is in progress. */
export async function putBack(place: Place): Promise<void> {
  const { path } = place
  const under = await begun(path)
  if (!under) return
  if (!(await exists(path)) && (await exists(under.kept))) await renameDurably(under.kept, path)
  const problem = place.service && (await startProblem(place.service.start))
  await removeDurably(noteOf(path))
  if (problem !== undefined)
    throw new HoldfastError('PROCESS_FAILED', `Cannot start the program that uses ${path} again: ${problem}`, {
      object: path,
      retryable: false,
    })
}

const noteOf = (path: string): string => `${path}.restore-under-way`

const begun = (path: string): Promise<Under | undefined> => readJson<Under>(noteOf(path))

async function call([program = '', ...args]: readonly string[], signal?: AbortSignal): Promise<void> {
  await run({ program, args }, { timeoutMs: LONGEST_MS, ...(signal && { signal }) })
}
const LONGEST_MS = 300_000
