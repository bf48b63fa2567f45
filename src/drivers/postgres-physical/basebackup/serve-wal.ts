/**
 * Delivers archived WAL to a recovering server on demand.
 *
 * The server has neither the encryption keys nor access to the repository. Its `restore_command` creates a request file
 * in a shared directory, and the worker answers by placing the segment there.
 */
import { chmod, readdir, rename, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { ignoreErrno } from '../../../core/errors.ts'
import { parseSegmentName, segmentName } from '../../../core/wal/lsns.ts'
import { giveToPostgres, makePostgresFolder } from '../../../postgres/instance/isolated-instance.ts'
import { pathExists } from '../../../util/filesystem/missing-files.ts'
import type { WalArchive } from '../engine.ts'
import { quoteCommandWord } from '../recovery-settings.ts'

const FOLDER = 'served-wal'
const PROGRAM = 'ask-for-wal'
/** Name of the marker file that exists while a worker is answering WAL requests. */
const SERVING_MARKER = 'served'
const REQUEST_SUFFIX = '.asked'
/**
 * The names of WAL segments and timeline histories. The server is untrusted, so no other name may reach the archive.
 */
const WAL_NAME = /^[0-9A-F]{8}(?:[0-9A-F]{16}|\.history)$/
/**
 * Number of WAL files to keep after their delivery to the recovering server. The server reads its last segment again at
 * the end of recovery.
 */
const RETAINED_FILES = 2

/**
 * The `restore_command` script. Exits with 1 if the archive does not have the file, and with 2 if no worker is
 * answering.
 */
const SCRIPT = `#!/bin/sh
# Written by Holdfast. Requests each WAL file from the worker that restores this server, because only that worker has the keys.
folder="$(dirname "$0")/${FOLDER}"
file="$folder/$1"
if [ ! -e "$file" ]; then
  [ -e "$folder/${SERVING_MARKER}" ] && : > "$file${REQUEST_SUFFIX}" || exit 2
  while [ -e "$file${REQUEST_SUFFIX}" ]; do
    [ -e "$folder/${SERVING_MARKER}" ] || exit 2
    sleep 0.02
  done
  [ -e "$file" ] || exit 1
fi
exec cp "$file" "$2"
`

export async function installWalRequestScript(workDir: string, osUser: string | undefined): Promise<void> {
  const program = join(workDir, PROGRAM)
  await writeFile(program, SCRIPT)
  await chmod(program, 0o755)
  await giveToPostgres(program, osUser)
  await makePostgresFolder(walRequestDir(workDir), osUser)
}

/** Returns the directory in which the server creates its requests. */
export const walRequestDir = (workDir: string): string => join(workDir, FOLDER)

/** Returns the `restore_command`. It names the shell, because a volume may be mounted with `noexec`. */
export const walRequestCommand = (workDir: string): string =>
  `/bin/sh ${quoteCommandWord(join(workDir, PROGRAM))} %f "%p"`

/**
 * The WAL archive to deliver files from, and the operating system user that must be able to read the delivered files.
 */
interface ServedArchive extends Pick<WalArchive, 'archive' | 'archiveGet'> {
  osUser?: string
  /** If true, the server waits for the next attempt when this one ends. Otherwise its requests fail from then on. */
  isResumable?: boolean
}

/** Answers WAL requests while `use` runs. The signal passed to `use` aborts if the archive cannot be read. */
export async function serveWal<T>(
  archive: ServedArchive,
  workDir: string,
  signal: AbortSignal,
  use: (signal: AbortSignal) => Promise<T>,
): Promise<T> {
  const folder = walRequestDir(workDir)
  // The directory is missing if an earlier attempt already finished the restore in place. No WAL is needed then.
  if (!(await pathExists(folder))) return use(signal)
  const failed = new AbortController()
  const ended = new AbortController()
  await writeFile(join(folder, SERVING_MARKER), '', { flag: 'wx' }).catch(ignoreErrno('EEXIST'))
  const answering = answerRequests(folder, archive, AbortSignal.any([signal, ended.signal])).catch((error: unknown) =>
    failed.abort(error),
  )
  try {
    return await use(AbortSignal.any([signal, failed.signal]))
  } catch (error) {
    throw failed.signal.aborted ? failed.signal.reason : error
  } finally {
    ended.abort()
    await answering
    if (!archive.isResumable) await rm(join(folder, SERVING_MARKER), { force: true })
  }
}

async function answerRequests(folder: string, archive: ServedArchive, signal: AbortSignal): Promise<void> {
  const { segmentBytes } = await archive.archive()
  const prefetched = new Map<string, Promise<boolean>>()
  const delivered: string[] = []
  const fetch = async (name: string): Promise<boolean> => {
    const file = join(folder, `${name}.fetched`)
    if (!(await archive.archiveGet(name, file))) return false
    await giveToPostgres(file, archive.osUser)
    return true
  }
  const answer = async (name: string): Promise<void> => {
    if (!WAL_NAME.test(name)) return
    const prefetch = prefetched.get(name)
    prefetched.delete(name)
    // If the prefetch found nothing, fetch again, because the file may have been archived since.
    if (!(await prefetch) && !(await fetch(name))) return
    await rename(join(folder, `${name}.fetched`), join(folder, name))
    delivered.push(name)
    if (delivered.length > RETAINED_FILES) await rm(join(folder, delivered.shift() ?? ''), { force: true })
    const segment = parseSegmentName(name, segmentBytes)
    if (!segment) return
    const next = segmentName({ ...segment, number: segment.number + 1 }, segmentBytes)
    const nextFetch = fetch(next)
    nextFetch.catch(() => {})
    prefetched.set(next, nextFetch)
  }
  while (!signal.aborted) {
    for (const request of (await readdir(folder)).filter((name) => name.endsWith(REQUEST_SUFFIX))) {
      await answer(request.slice(0, -REQUEST_SUFFIX.length))
      await rm(join(folder, request), { force: true })
    }
    await delay(10, undefined, { signal }).catch(() => {})
  }
  await Promise.allSettled(prefetched.values())
}
