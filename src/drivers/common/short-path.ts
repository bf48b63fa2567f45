/**
 * The path of a Unix socket has at most 107 bytes, and the folder of a volume alone may have more. A server in such a
 * folder is reached through a link in /tmp. The socket stays in the folder, whose mode decides who may connect.
 */
import { createHash } from 'node:crypto'
import { lstat, readlink, rm, symlink } from 'node:fs/promises'
import { resolve } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'

const LONGEST_FOLDER = 107 - '/socket/.s.PGSQL.5432'.length

/** The folder itself where a socket fits below it, else its link. The same in every process, whatever its TMPDIR. */
export function shortPath(dir: string): string {
  if (Buffer.byteLength(dir) <= LONGEST_FOLDER) return dir
  return `/tmp/holdfast-${createHash('sha256').update(resolve(dir)).digest('hex').slice(0, 24)}`
}

/** Makes `shortPath` lead to the folder. Needed before each start: a reboot empties /tmp. Throws CONFIG_INVALID where it cannot. */
export async function linkShortPath(dir: string): Promise<void> {
  const link = shortPath(dir)
  if (link === dir) return
  await symlink(resolve(dir), link).catch(async (cause: unknown) => {
    if (await isOurs(link, dir)) return
    throw new HoldfastError(
      'CONFIG_INVALID',
      `Cannot start a server in ${dir}: the path is too long for a socket, and linking it failed: ${messageOf(cause)}`,
      {
        object: link,
        cause,
        next: `delete ${link} if it exists, and let the worker write to /tmp`,
      },
    )
  })
}

/** No error where there is no link. */
export async function unlinkShortPath(dir: string): Promise<void> {
  const link = shortPath(dir)
  if (link !== dir && (await isOurs(link, dir))) await rm(link, { force: true })
}

/** Another user could later point a link of theirs at a server of theirs. */
async function isOurs(link: string, dir: string): Promise<boolean> {
  const found = await lstat(link).catch(() => undefined)
  return found?.isSymbolicLink() === true && found.uid === process.getuid?.() && (await readlink(link)) === resolve(dir)
}
