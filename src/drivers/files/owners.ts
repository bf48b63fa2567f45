/**
 * Records the names of the users and groups that own files, and finds their IDs on the machine that restores the files.
 */
import type { Manifest } from '../../core/records/schemas.ts'
import { quoteShellArg } from '../../core/shell.ts'
import type { Warning } from '../../core/warnings.ts'
import { run } from '../../util/process/run.ts'
import type { TreeEntry } from './tree-index.ts'

/**
 * The name of each owner by decimal ID, or null if the ID had no account. Stored in the manifest as
 * `consistency.owners`.
 */
type OwnerNames = Record<AccountKind, Record<string, string | null>>

type AccountKind = 'user' | 'group'

/** `prefix` comes before an account in the arguments of chown. */
const KINDS = {
  user: { database: 'passwd', prefix: '' },
  group: { database: 'group', prefix: ':' },
} as const

const LOOKUP_TIMEOUT_MS = 60_000

/**
 * Returns the existing accounts among `keys`, which are names or IDs. getent also finds the accounts of a directory
 * service such as LDAP.
 */
async function findAccounts(kind: AccountKind, keys: readonly (string | number)[], signal: AbortSignal) {
  if (keys.length === 0) return []
  const command = { program: 'getent', args: [KINDS[kind].database, '--', ...keys.map(String)] }
  // Exit code 2 means that a key was not found.
  const { stdout } = await run(command, { accept: [0, 2], signal, timeoutMs: LOOKUP_TIMEOUT_MS })
  return [...stdout.matchAll(/^([^:\n]+):[^:\n]*:(\d+)/gm)].map(([, name = '', id]) => ({ name, id: Number(id) }))
}

/** Returns the names that the IDs have on this machine. Throws if getent fails. */
export async function readOwnerNames(
  ids: Record<AccountKind, ReadonlySet<number>>,
  signal: AbortSignal,
): Promise<OwnerNames> {
  const read = async (kind: AccountKind) => {
    const names = new Map((await findAccounts(kind, [...ids[kind]], signal)).map(({ id, name }) => [id, name]))
    return Object.fromEntries([...ids[kind]].map((id) => [id, names.get(id) ?? null]))
  }
  return { user: await read('user'), group: await read('group') }
}

const listRecordedOwners = ({ consistency }: Manifest, kind: AccountKind) =>
  Object.entries((consistency['owners'] as OwnerNames | undefined)?.[kind] ?? {}).map(([id, name]) => ({
    id: Number(id),
    name,
  }))

/** The owners that the files of a recovery point get on this machine. */
export interface OwnerMapping {
  /** Returns the entry with this machine's IDs. Returns the same object if they are unchanged. */
  mapEntry(entry: TreeEntry): TreeEntry
  mapEntries(entries: AsyncIterable<TreeEntry>): AsyncGenerator<TreeEntry>
  /** Describes each owner that cannot be restored by name, with the command that repairs the restored `folder`. */
  listWarnings(folder: string): Warning[]
}

/**
 * Maps the recorded owners to this machine's accounts by name. Maps nothing unless the process is root, which alone can
 * set owners.
 */
export async function resolveOwners({
  manifest,
  signal,
}: {
  manifest: Manifest
  signal: AbortSignal
}): Promise<OwnerMapping> {
  const resolve = (kind: AccountKind) =>
    mapAccounts(kind, process.getuid?.() === 0 ? listRecordedOwners(manifest, kind) : [], signal)
  const [users, groups] = await Promise.all([resolve('user'), resolve('group')])
  const mapEntry = (entry: TreeEntry) => {
    const uid = users.ids.get(entry.uid) ?? entry.uid
    const gid = groups.ids.get(entry.gid) ?? entry.gid
    return uid === entry.uid && gid === entry.gid ? entry : { ...entry, uid, gid }
  }
  return {
    mapEntry,
    async *mapEntries(entries) {
      for await (const entry of entries) yield mapEntry(entry)
    },
    listWarnings: (folder) =>
      [...users.problems, ...groups.problems].map((problem) => ({
        id: 'privileges',
        message: `${problem} ${quoteShellArg(folder)}`,
      })),
  }
}

/**
 * The search for an unused ID goes down from here. systemd leaves the IDs below it unassigned, and they are valid in a
 * container with 65,536 IDs.
 *
 * @see https://systemd.io/UIDS-GIDS/
 */
const HIGHEST_SPARE_ID = 61_183

/**
 * Returns the new ID for each recorded ID, and the problems, each of which ends with a chown command that lacks its
 * folder.
 *
 * If a name is missing and its ID belongs to another account, its files get an unused ID. Root would be a worse choice:
 * a setuid program would gain root's rights, and chown could no longer tell the files of different owners apart.
 */
async function mapAccounts(kind: AccountKind, recorded: { id: number; name: string | null }[], signal: AbortSignal) {
  const names = recorded.flatMap(({ name }) => name ?? [])
  const present = new Map((await findAccounts(kind, names, signal)).map(({ name, id }) => [name, id]))
  const reserved = new Set(recorded.map(({ id }) => id))
  const findName = async (id: number) => (await findAccounts(kind, [id], signal))[0]?.name
  const formatChown = (id: number, name: string) =>
    `chown -Rh --from=${KINDS[kind].prefix}${id} ${quoteShellArg(KINDS[kind].prefix + name)}`
  const ids = new Map<number, number>()
  const problems: string[] = []
  let spare = HIGHEST_SPARE_ID
  for (const { id, name } of recorded) {
    const found = name === null ? undefined : present.get(name)
    ids.set(id, found ?? id)
    if (found !== undefined) continue
    const other = await findName(id)
    if (name === null) {
      // The ID may belong to an account in a container, which needs it unchanged.
      const problem = `the ${kind} ID ${id} had no name at the time of the backup, and belongs to ${other} on this machine`
      if (other !== undefined)
        problems.push(`${problem}. If ${other} must not have its files, run: ${formatChown(id, 'OWNER')}`)
      continue
    }
    if (other !== undefined) {
      while (reserved.has(spare) || (await findName(spare)) !== undefined) spare -= 1
      reserved.add(spare)
      ids.set(id, spare)
    }
    const unused = ids.get(id) ?? id
    const problem = `the ${kind} ${name} does not exist on this machine, so its files get the unused ID ${unused}`
    problems.push(`${problem}. Create the ${kind}, then run: ${formatChown(unused, name)}`)
  }
  return { ids, problems }
}

/** Returns a note if this process is not root, and the recovery point has files of other users. */
export async function describeUnrestoredOwners(job: { manifest: Manifest; signal: AbortSignal }): Promise<string[]> {
  const uid = process.getuid?.()
  const recorded = listRecordedOwners(job.manifest, 'user')
  if (uid === undefined || uid === 0 || recorded.length === 0) return []
  const own = (await findAccounts('user', [uid], job.signal))[0]?.name ?? String(uid)
  const others = recorded.map(({ id, name }) => name ?? String(id)).filter((name) => name !== own)
  if (others.length === 0) return []
  return [
    `the files of ${others.join(', ')} belong to ${own} after this restore. To keep their owners, restore as root`,
  ]
}

/** Returns shell commands that report each missing account, for use before a manual extraction with tar. */
export const listOwnerCheckCommands = (manifest: Manifest): string[] =>
  (['user', 'group'] as const).flatMap((kind) =>
    listRecordedOwners(manifest, kind).flatMap(({ id, name }) => {
      if (name === null || name === 'root') return []
      const warning = `The ${kind} ${name} is missing, so tar as root gives its files to the ID ${id}. Create it with ${kind}add, then extract them`
      return `getent ${KINDS[kind].database} -- ${quoteShellArg(name)} > /dev/null || echo ${quoteShellArg(warning)}`
    }),
  )
