/**
 * Remembers which roles an unfinished run of `recover` has created, so that the next run does not take them for the
 * server's own.
 */
import { readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { ignoreErrno } from '../../core/errors.ts'
import { writeDurably } from '../../util/filesystem/durable-files.ts'
import { queryColumn } from '../../postgres/connection/client.ts'
import { formatAddress } from '../../postgres/privileges/login-rights.ts'

/**
 * Runs a restore that may create the roles `wanted`. Until it succeeds, a file in `folder` lists the roles that the
 * server did not have.
 *
 * @param restore - Receives the roles that the server had before the first attempt, or that another client has created
 *   since.
 */
export async function withCreatedRoles<T>(
  { folder, connection, wanted }: { folder: string; connection: string; wanted: readonly string[] },
  restore: (existingRoles: string[]) => Promise<T>,
): Promise<T> {
  const file = join(folder, `.created-roles-${encodeURIComponent(formatAddress(connection))}.json`)
  const listRoles = async () => new Set(await queryColumn(connection, 'select rolname::text from pg_roles'))
  const save = (roles: Set<string>) => writeDurably(file, JSON.stringify([...roles]), 0o600)

  // The list is written first, because the process can be killed.
  const earlier = new Set<string>(JSON.parse((await readFile(file, 'utf8').catch(ignoreErrno('ENOENT'))) ?? '[]'))
  const existing = (await listRoles()).difference(earlier)
  const created = earlier.union(new Set(wanted)).difference(existing)
  await save(created)

  try {
    const result = await restore([...existing])
    await rm(file)
    return result
  } catch (error) {
    // A role that an administrator creates after this failure must keep its password.
    await save(created.intersection(await listRoles().catch(() => created)))
    throw error
  }
}
