/** The operating system user that a command runs as, when the worker is root. */
import { execFileSync } from 'node:child_process'
import { readFileSync } from 'node:fs'
import { HoldfastError } from '../core/errors.ts'

export interface OsUser {
  name: string
  uid: number
  gid: number
  home: string
}

/**
 * Looks up an operating system user by name.
 *
 * @throws CONFIG_INVALID if the user does not exist.
 */
export function lookUpOsUser(name: string): OsUser {
  const line = readPasswdEntry(name) ?? queryGetent(name)
  const [, , uid, gid, , home] = line?.split(':') ?? []
  if (uid === undefined || gid === undefined) {
    throw new HoldfastError('CONFIG_INVALID', `this machine has no operating system user "${name}"`, {
      object: name,
      next: `create the user "${name}", or correct osUser in holdfast.yaml`,
    })
  }
  return { name, uid: Number(uid), gid: Number(gid), home: home || '/' }
}

/**
 * Returns the user to switch to, or undefined if no name is given, the worker is not root, or the user is root.
 *
 * @throws CONFIG_INVALID if the worker is root and the user does not exist.
 */
export function resolveRunAsUser(name: string | undefined): OsUser | undefined {
  if (!name || process.getuid?.() !== 0) return undefined
  const user = lookUpOsUser(name)
  return user.uid === 0 ? undefined : user
}

function readPasswdEntry(name: string): string | undefined {
  return readFileSync('/etc/passwd', 'utf8')
    .split('\n')
    .find((line) => line.startsWith(`${name}:`))
}

// Users from a directory service such as LDAP are not in /etc/passwd.
function queryGetent(name: string): string | undefined {
  try {
    return execFileSync('getent', ['passwd', '--', name], { encoding: 'utf8', stdio: ['ignore', 'pipe', 'ignore'] }).trim()
  } catch {
    return undefined
  }
}
