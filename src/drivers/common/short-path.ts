/**
 * The path of a Unix socket has at most 107 bytes, and the folder of a volume alone may have more. A server in such a
 * folder is reached through a link in /tmp. The socket stays in the folder, whose mode decides who may connect.
 */
import { createHash } from 'node:crypto'
import { lstat, readlink, rm, symlink } from 'node:fs/promises'
import { resolve } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'

const MAX_SOCKET_DIR_BYTES = 107 - '/socket/.s.PGSQL.5432'.length

/**
 * Returns `dir` if a Unix socket path (at most 107 bytes) fits below it, otherwise the path of a symlink to it in /tmp.
 * The result does not depend on TMPDIR, so all processes agree on it. The socket stays in `dir`, whose mode controls access.
 */
export function shortPath(dir: string): string {
  if (Buffer.byteLength(dir) <= MAX_SOCKET_DIR_BYTES) return dir
  return `/tmp/holdfast-${createHash('sha256').update(resolve(dir)).digest('hex').slice(0, 24)}`
}

/**
 * Creates the symlink for `shortPath`, if one is needed. Call it before each server start, because a reboot empties /tmp.
 *
 * @throws CONFIG_INVALID if the link cannot be created.
 */
export async function linkShortPath(dir: string): Promise<void> {
  const link = shortPath(dir)
  if (link === dir) return
  await symlink(resolve(dir), link).catch(async (cause: unknown) => {
    if (await isOwnLink(link, dir)) return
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

/** Removes the symlink for `shortPath`. Does nothing if it is missing. */
export async function unlinkShortPath(dir: string): Promise<void> {
  const link = shortPath(dir)
  if (link !== dir && (await isOwnLink(link, dir))) await rm(link, { force: true })
}

/** True if this user owns the link and it points to `dir`. Another user could redirect their link to their own server. */
async function isOwnLink(link: string, dir: string): Promise<boolean> {
  const found = await lstat(link).catch(() => undefined)
  return found?.isSymbolicLink() === true && found.uid === process.getuid?.() && (await readlink(link)) === resolve(dir)
}
