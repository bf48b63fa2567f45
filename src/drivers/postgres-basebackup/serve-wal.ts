/**
 * Delivers archived WAL to a recovering server on demand.
 *
 * The server has neither the encryption keys nor access to the repository. Its `restore_command` creates a request file in a shared
 * directory, and the worker answers by placing the segment there.
 */
import { chmod, readdir, rename, rm, stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { shellWord } from '../../core/shell.ts'
import { parseSegmentName, segmentName } from '../../core/wal.ts'
import { giveTo, makeFolder, postgresUser } from '../postgres-common/folder.ts'
import type { WalArchive } from '../postgres-physical/engine.ts'

const FOLDER = 'served-wal'
const PROGRAM = 'ask-for-wal'
/** Marker file that exists while a worker is answering requests. */
const SERVED = 'served'
const ASKED = '.asked'
/** Number of delivered files to keep. A server reads its last segment again at the end of recovery. */
const KEPT = 2

/** The `restore_command` script. Exits with 1 if the archive does not have the file, and with 2 if no worker is answering. */
const SCRIPT = `#!/bin/sh
# Written by Holdfast. The worker that restores this server has the keys of the log: it is asked for each file.
folder="$(dirname "$0")/${FOLDER}"
file="$folder/$1"
if [ ! -e "$file" ]; then
  [ -e "$folder/${SERVED}" ] && : > "$file${ASKED}" || exit 2
  while [ -e "$file${ASKED}" ]; do
    [ -e "$folder/${SERVED}" ] || exit 2
    sleep 0.02
  done
  [ -e "$file" ] || exit 1
fi
exec cp "$file" "$2"
`

export async function installAsking(workDir: string, osUser: string | undefined): Promise<void> {
  const program = join(workDir, PROGRAM)
  await writeFile(program, SCRIPT)
  await chmod(program, 0o755)
  const user = postgresUser(osUser)
  if (user) await giveTo(user, program)
  await makeFolder(join(workDir, FOLDER), osUser)
}

export const askingCommand = (workDir: string): string => `${shellWord(join(workDir, PROGRAM)).replaceAll('%', '%%')} %f "%p"`

export interface Serving {
  workDir: string
  osUser?: string | undefined
  signal: AbortSignal
}

/** Answers WAL requests while `use` runs. The signal passed to `use` aborts if the archive cannot be read. */
export async function serveWal<T>(
  archive: Pick<WalArchive, 'archiveGet'> & { segmentBytes(): Promise<number> },
  { workDir, osUser, signal }: Serving,
  use: (signal: AbortSignal) => Promise<T>,
): Promise<T> {
  const folder = join(workDir, FOLDER)
  // The directory is missing if an earlier attempt already finished the restore in place. No WAL is needed then.
  if (!(await isThere(folder))) return use(signal)
  const [failed, ended] = [new AbortController(), new AbortController()]
  await writeFile(join(folder, SERVED), '')
  const answering = answerIn(folder, archive, osUser, AbortSignal.any([signal, ended.signal])).catch((error: unknown) =>
    failed.abort(error),
  )
  try {
    return await use(AbortSignal.any([signal, failed.signal]))
  } catch (error) {
    throw failed.signal.aborted ? failed.signal.reason : error
  } finally {
    ended.abort()
    await answering
    await rm(join(folder, SERVED), { force: true })
  }
}

async function answerIn(
  folder: string,
  archive: Parameters<typeof serveWal>[0],
  osUser: string | undefined,
  signal: AbortSignal,
): Promise<void> {
  const segmentBytes = await archive.segmentBytes()
  const user = postgresUser(osUser)
  const ahead = new Map<string, Promise<boolean>>()
  const laid: string[] = []
  const fetch = async (name: string): Promise<boolean> => {
    const file = join(folder, `${name}.fetched`)
    if (!(await archive.archiveGet(name, file))) return false
    if (user) await giveTo(user, file)
    return true
  }
  const answer = async (name: string): Promise<void> => {
    const early = ahead.get(name)
    ahead.delete(name)
    // If the prefetch found nothing, fetch again, because the file may have been archived since.
    if (!(await early) && !(await fetch(name))) return
    await rename(join(folder, `${name}.fetched`), join(folder, name))
    laid.push(name)
    if (laid.length > KEPT) await rm(join(folder, laid.shift() ?? ''), { force: true })
    const segment = parseSegmentName(name, segmentBytes)
    if (!segment) return
    const next = segmentName({ ...segment, number: segment.number + 1 }, segmentBytes)
    const coming = fetch(next)
    coming.catch(() => {})
    ahead.set(next, coming)
  }
  while (!signal.aborted) {
    for (const asked of (await readdir(folder)).filter((name) => name.endsWith(ASKED))) {
      await answer(asked.slice(0, -ASKED.length))
      await rm(join(folder, asked), { force: true })
    }
    await delay(10, undefined, { signal }).catch(() => {})
  }
  await Promise.allSettled(ahead.values())
}

const isThere = (path: string): Promise<boolean> =>
  stat(path).then(
    () => true,
    () => false,
  )
