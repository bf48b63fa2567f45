/** Keeps a command that runs as root from leaving files that block the user of the installation. */
import { constants, lchown, mkdir, open } from 'node:fs/promises'
import { basename, dirname, resolve } from 'node:path'
import { ignoreErrno } from '../../core/errors.ts'

/** If this process is root, transfers a file or folder to the owner of the folder that contains it. */
export async function inheritOwner(path: string): Promise<void> {
  if (process.getuid?.() !== 0) return
  const parent = await open(dirname(path), constants.O_DIRECTORY)
  try {
    const { uid, gid } = await parent.stat()
    // The path goes through the open folder, because its owner could replace it with a link meanwhile. Some network file
    // systems refuse every change of owner.
    if (uid !== 0)
      await lchown(`/proc/self/fd/${parent.fd}/${basename(path)}`, uid, gid).catch(
        ignoreErrno('EPERM', 'EINVAL', 'ENOTSUP'),
      )
  } finally {
    await parent.close()
  }
}

/** Like a recursive `mkdir`, with `inheritOwner` for each new folder. Returns the new folders, the outermost first. */
export async function createFolders(path: string, mode?: number): Promise<string[]> {
  const first = await mkdir(resolve(path), { recursive: true, mode })
  const created: string[] = []
  for (let dir = resolve(path); first !== undefined && dir.length >= first.length; dir = dirname(dir))
    created.unshift(dir)
  for (const dir of created) await inheritOwner(dir)
  return created
}
