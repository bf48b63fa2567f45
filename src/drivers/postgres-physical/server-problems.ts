/** Finds the changes on a live server that will break its next base backup or a replay. The queries read only catalogs. */
import type { ServerProblem } from '../../contract/server-problems.ts'
import { hasErrorCode } from '../../core/errors.ts'
import { formatList } from '../../core/format.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import type { ServerProbeRequest } from '../../driver-kit/capabilities.ts'
import { requiredCheck } from '../../driver-kit/checks.ts'
import type { SourceContext, SourcePreflightCheck } from '../../driver-kit/job.ts'
import { type Client, queryColumn, queryRow, queryValue, withClient } from '../../postgres/connection/client.ts'
import { inspectWalLibraries } from '../../postgres/instance/scratch-settings.ts'
import { findBinDir, parseMajorVersion } from '../../postgres/programs.ts'
import { findIdleSlots } from '../../postgres/replication/idle-slots.ts'
import { checkReplicationLogin } from '../../postgres/replication/stream-slot.ts'
import { checkBasebackupSupport } from './basebackup/engine.ts'
import type { PhysicalSourceConfig } from './config.ts'
import { checkFunctionPrivileges, checkSizePrivilege } from './preflight.ts'

type LiveSource = Pick<SourceContext<PhysicalSourceConfig>, 'source' | 'config' | 'connection'>

/** The first major version of PostgreSQL in which a library can define WAL records. */
const FIRST_CUSTOM_WAL_VERSION = 15
/** Matches the SQLSTATEs of a refused login, a missing CONNECT privilege and a missing database. */
const REFUSED_SESSION = /^(28|42501|3D000)/

/**
 * Returns the problems of a server, as this worker sees them. Changes nothing.
 *
 * @throws SOURCE_UNREACHABLE if the server does not answer. A refused login is returned as a problem.
 */
export async function findServerProblems(source: LiveSource, request: ServerProbeRequest): Promise<ServerProblem[]> {
  const { config, connection } = source
  const { signal, ownSlots } = request
  try {
    const { version, checks, libraries } = await withClient(connection, { signal }, async (client) => {
      const version = await queryValue(client, `select current_setting('server_version')`)
      const checks = [await checkSizePrivilege(client), ...(await checkFunctionPrivileges(client, false))]
      if (config.engine === 'basebackup')
        checks.push(
          ...(await checkBasebackupSupport(client, config, version)),
          await checkFreeWalSender(client),
          await checkReplicationLogin(client, connection, signal),
        )
      return { version, checks, libraries: await readWalLibraries(client) }
    })
    return [
      ...checks.flatMap(({ required, ok, name, detail, next = '' }) =>
        required && !ok ? { kind: 'backup' as const, name, detail, next } : [],
      ),
      ...(await findReplayProblems(source, request, version, libraries)),
      ...(await findIdleSlots(connection, ownSlots, signal)),
    ]
  } catch (error) {
    if (!hasErrorCode(error, 'SOURCE_UNREACHABLE') || !REFUSED_SESSION.test(String(error.details['sqlstate'])))
      throw error
    return [{ kind: 'backup', name: 'login', detail: error.message, next: error.next }]
  }
}

/** A running base backup and a connection that is only a probe do not count, because they end by themselves. */
async function checkFreeWalSender(client: Client): Promise<SourcePreflightCheck> {
  const { used, limit } = await queryRow<{ used: number; limit: number }>(
    client,
    `select count(*)::int as used, current_setting('max_wal_senders')::int as limit
     from pg_stat_replication r where coalesce(r.state, '') not in ('backup', 'startup')`,
  )
  // `checkBasebackupSupport` reports a limit of 0.
  return requiredCheck(
    'free WAL sender',
    limit === 0 || used < limit,
    `${used} of ${limit} WAL senders are in use, and pg_basebackup needs one`,
    `set max_wal_senders = ${Math.max(10, limit + 2)} and restart`,
  )
}

interface WalLibraries {
  /** The names of the WAL resource managers that libraries have registered. */
  managers: string[]
  /** `shared_preload_libraries`, or null if the role may not read it. */
  preloaded: string | null
  role: string
}

/**
 * Reads which libraries write WAL records of their own. A replay stops at such a record unless it preloads the library.
 *
 * @see https://www.postgresql.org/docs/current/custom-rmgr.html
 */
export async function readWalLibraries(client: Client): Promise<WalLibraries> {
  const { version, ...settings } = await queryRow<Omit<WalLibraries, 'managers'> & { version: string }>(
    client,
    `select current_setting('server_version') as version, quote_ident(current_user) as role,
      (select s.setting from pg_settings s where s.name = 'shared_preload_libraries') as preloaded`,
  )
  const sql = 'select m.rm_name from pg_get_wal_resource_managers() m where not m.rm_builtin order by 1'
  const managers = parseMajorVersion(version) < FIRST_CUSTOM_WAL_VERSION ? [] : await queryColumn(client, sql)
  return { ...settings, managers }
}

/** A replay preloads the libraries that its base backup has recorded, from the worker's installation. */
async function findReplayProblems(
  { source, config }: LiveSource,
  { readNewestBackup }: ServerProbeRequest,
  version: string,
  { managers, preloaded, role }: WalLibraries,
): Promise<ServerProblem[]> {
  if (managers.length === 0) return []
  const writes = (names: string[]) => `a preloaded library writes WAL records of its own (${formatList(names)})`
  if (preloaded === null) {
    const detail = `${writes(managers)}, but the role ${role} may not read which libraries a replay must load`
    return [{ kind: 'replay', name: 'WAL libraries', detail, next: `grant pg_read_all_settings to ${role}` }]
  }

  const problems: ServerProblem[] = []
  const binDir = config.binDir ?? (await findBinDir({ version, server: true }).catch(() => undefined))
  const { missing, withWalRecords } = await inspectWalLibraries(binDir, preloaded)
  // The server does not tell which library has registered a resource manager.
  if (missing.length > 0 && withWalRecords.length < managers.length)
    problems.push({
      kind: 'replay',
      name: 'WAL libraries',
      detail: `${writes(managers)}, and the worker lacks ${formatList(missing)}`,
      next: `install that for PostgreSQL ${parseMajorVersion(version)} on the worker`,
    })

  // Other checks report a repository that cannot be read.
  const newest = await readNewestBackup().catch(() => undefined)
  const added = newest ? managers.filter((name) => !listRecordedManagers(newest).includes(name)) : []
  if (added.length > 0)
    problems.push({
      kind: 'baseOutdated',
      name: 'WAL libraries of the base backup',
      detail: `${writes(added)}, but the newest base backup, ${newest?.id}, has not recorded that library`,
      next: `take a base backup: holdfast backup ${source} --kind full --verify full`,
    })
  return problems
}

const listRecordedManagers = ({ consistency }: Manifest): string[] =>
  (consistency as { walResourceManagers?: string[] }).walResourceManagers ?? []
