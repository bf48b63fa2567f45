/**
 * Keeps login triggers from firing for Holdfast's sessions in a restored instance, while they fire for all other
 * clients. The connection string of the instance cannot say so, because the user gets the same string.
 *
 * @see https://www.postgresql.org/docs/17/event-trigger-database-login-example.html
 */
import { readlinkSync } from 'node:fs'
import { rm, symlink } from 'node:fs/promises'
import { basename, join } from 'node:path'
import type { ConnectionParams } from './connection-parameters.ts'

/**
 * A symbolic link in the socket directory, whose target is the name of a superuser. Restored code can write to that
 * directory, and could replace a regular file with a special file that blocks its reader.
 */
const SUPERUSER_LINK = 'holdfast-superuser'

/** Returns the parameters with the startup option that disables event triggers. A SET would come after the login. */
export const addNoEventTriggersOption = (params: ConnectionParams): ConnectionParams => ({
  ...params,
  options: `${params['options'] ?? ''} -c event_triggers=off`.trim(),
})

/** Makes {@link applyLoginBypass} take effect for an isolated instance, in all processes of this machine. */
export async function saveLoginBypass(socketDir: string, superuser: string): Promise<void> {
  await rm(join(socketDir, SUPERUSER_LINK), { force: true })
  await symlink(superuser, join(socketDir, SUPERUSER_LINK))
}

/**
 * Returns parameters that fire no login trigger, if they lead to an instance for which {@link saveLoginBypass} was
 * called. Otherwise returns `params` itself. Only a superuser may disable the triggers, so another role logs in as one,
 * and becomes the current role during the startup.
 */
export function applyLoginBypass(params: ConnectionParams): ConnectionParams {
  const { host = '', user } = params
  const superuser = host.startsWith('/') && basename(host) === 'socket' ? readSuperuser(host) : undefined
  if (superuser === undefined || user === undefined) return params
  const bypassing = addNoEventTriggersOption(params)
  if (user === superuser) return bypassing
  const options = `${bypassing['options']} -c role=${user.replace(/[\s\\]/g, '\\$&')}`
  return { ...bypassing, user: superuser, options }
}

function readSuperuser(socketDir: string): string | undefined {
  try {
    return readlinkSync(join(socketDir, SUPERUSER_LINK))
  } catch {
    // The instance has no login triggers, or the connection reports why the directory cannot be used.
    return undefined
  }
}
