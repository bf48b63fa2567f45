/**
 * Reads the mount table, and finds network file systems that do not answer.
 *
 * A call to such a file system blocks one of the four threads of Node's pool, and cannot be cancelled. So a child
 * process asks first.
 */
import { spawn } from 'node:child_process'
import { readFile, readlink } from 'node:fs/promises'
import type { Socket } from 'node:net'
import { resolve } from 'node:path'
import { text } from 'node:stream/consumers'
import { setTimeout as delay } from 'node:timers/promises'
import { type ErrorCode, HoldfastError, ignoreErrno } from '../../core/errors.ts'

/** A line of the mount table. `origin` is the directory of the file system `device` that appears at `path`. */
export interface Mount {
  device: string
  origin: string
  path: string
  type: string
}

/** Matches the types of the file systems that depend on a server or on another process. */
const REMOTE_TYPE = /^(fuse(blk|\.|$)|nfs4?$|cifs|smb|ceph|lustre|9p|afs|virtiofs|autofs)/
const PROBE_TIMEOUT_MS = 10_000
/** How long an answer is reused. */
const CACHE_MS = 1_000
/** The number of symbolic links that Linux follows in one path. See path_resolution(7). */
const MAX_LINKS = 40

/** Lists all mounts. See proc_pid_mountinfo(5). */
export async function readMountTable(): Promise<Mount[]> {
  const table = (await readFile('/proc/self/mountinfo', 'utf8').catch(ignoreErrno('ENOENT'))) ?? ''
  // Paths have octal escapes for white space.
  const decode = (field = '') =>
    field.replace(/\\([0-7]{3})/g, (_, code: string) => String.fromCharCode(Number.parseInt(code, 8)))
  return table.split('\n').map((line) => {
    const [, , device = '', origin, path] = line.split(' ')
    return { device, origin: decode(origin), path: decode(path), type: / - (\S+)/.exec(line)?.[1] ?? '' }
  })
}

const isWithin = (path: string, folder: string): boolean => folder === '/' || `${path}/`.startsWith(`${folder}/`)
const isRemote = ({ type }: Mount): boolean => REMOTE_TYPE.test(type)

/** Returns the mount that has the absolute `path`. Does not resolve links. */
export const findMount = (mounts: readonly Mount[], path: string): Mount | undefined =>
  mounts.toSorted((a, b) => a.path.length - b.path.length).findLast((mount) => isWithin(path, mount.path))

const probes = new Map<string, Promise<string | undefined>>()

/**
 * Returns the output of a program, or undefined if it has not exited in time. The program then keeps waiting. Until it
 * exits, later calls return undefined at once, so a silent mount costs one process and one timeout.
 */
function probe(mounts: readonly Mount[], program: string, ...args: string[]): Promise<string | undefined> {
  // A new mount at the same path gets a new probe.
  const key = JSON.stringify([program, args, mounts.filter(isRemote)])
  const known = probes.get(key)
  if (known) return known
  const child = spawn(program, args, { cwd: '/', stdio: ['ignore', 'pipe', 'ignore'] }).on('error', () => {})
  const kill = () => child.kill('SIGKILL')
  const timeout = new AbortController()
  process.once('exit', kill)
  for (const handle of [child, child.stdout as Socket]) handle.unref()
  const output = text(child.stdout).finally(() => {
    process.off('exit', kill)
    timeout.abort()
    setTimeout(() => probes.delete(key), CACHE_MS).unref()
  })
  const result = Promise.race([output, delay(PROBE_TIMEOUT_MS, undefined, timeout).catch(() => output)])
  probes.set(key, result)
  return result
}

const isSilent = async (mounts: readonly Mount[], { path }: Mount): Promise<boolean> =>
  (await probe(mounts, 'stat', '--file-system', '--', path)) === undefined

/** Follows `path` and its symbolic links, and returns true just before it would touch a network file system. */
async function crossesRemoteMount(mounts: readonly Mount[], path: string): Promise<boolean> {
  const names = resolve(path).split('/')
  let folder = '/'
  for (let links = 0; names.length > 0 && links <= MAX_LINKS; ) {
    const entry = resolve(folder, names.shift() ?? '')
    const mount = findMount(mounts, entry)
    if (mount && isRemote(mount)) return true
    const target = await readlink(entry).catch(() => undefined)
    if (target === undefined) folder = entry
    else {
      links += 1
      names.unshift(...target.split('/'))
      if (target.startsWith('/')) folder = '/'
    }
  }
  return false
}

/**
 * Describes the file system of `path`, which need not exist. A path that crosses only local file systems needs no child
 * process and has no timeout, so it is never `silent`.
 */
export async function inspectFileSystem(path: string): Promise<'local' | 'remote' | 'silent'> {
  const mounts = await readMountTable()
  if (!mounts.some(isRemote) || !(await crossesRemoteMount(mounts, path))) return 'local'
  const resolved = await probe(mounts, 'realpath', '--canonicalize-missing', '--', resolve(path))
  if (resolved === undefined) return 'silent'
  const mount = findMount(mounts, resolved.slice(0, -1))
  if (!mount || !isRemote(mount)) return 'local'
  return (await isSilent(mounts, mount)) ? 'silent' : 'remote'
}

/** Lists the mount points at or below the resolved path `root` that pass `filter` and do not answer. */
export async function listSilentMounts(root: string, filter: (path: string) => boolean): Promise<string[]> {
  const mounts = await readMountTable()
  const below = mounts.filter((mount) => isRemote(mount) && isWithin(mount.path, root) && filter(mount.path))
  return (await Promise.all(below.map(async (mount) => ((await isSilent(mounts, mount)) ? [mount.path] : [])))).flat()
}

/** Creates the error for a path whose file system does not answer. */
export const silentMountError = (path: string, code: ErrorCode): HoldfastError =>
  new HoldfastError(code, `The file system of ${path} does not answer`, {
    object: path,
    next: 'check the server of that mount and the load of this machine. If the server is lost, detach the mount with umount --lazy',
    retryable: false,
  })

/** Throws an error with `code` if the file system of `path` does not answer within ten seconds. */
export async function requireResponsive(path: string, code: ErrorCode): Promise<void> {
  if ((await inspectFileSystem(path)) === 'silent') throw silentMountError(path, code)
}
