/**
 * Detects a cluster manager, such as Patroni, on a PostgreSQL server. A manager restarts and promotes servers and
 * rewrites their recovery settings, so Holdfast must neither change the roles of its servers nor replace their data.
 */
import { readFile } from 'node:fs/promises'
import { basename, join } from 'node:path'
import { isAccessiblePath } from '../../util/filesystem/missing-files.ts'
import { type Client, queryColumn } from '../connection/client.ts'

interface ClusterManager {
  name: string
  /** Matches the `application_name` of its sessions. */
  session?: RegExp
  /**
   * A file that it writes, relative to the data directory. The file also reveals a manager that is stopped and may
   * start again.
   */
  file?: string
  /** Matches a line that it needs in the server's configuration, up to the word that identifies it. */
  setting?: RegExp
  /** Matches the name of its programs and services. */
  program?: RegExp
  /** Its own command for a switchover. */
  switchover: string
}

const PATRONI_SESSION = /^Patroni( |$)/

const MANAGERS: ClusterManager[] = [
  {
    name: 'Patroni',
    session: PATRONI_SESSION,
    file: 'patroni.dynamic.json',
    program: /^patroni(ctl)?$/,
    switchover: 'patronictl switchover',
  },
  {
    name: 'repmgr',
    session: /^repmgrd?$/,
    setting: /^\s*shared_preload_libraries\b[^#]*\brepmgr\b/,
    program: /^repmgrd?$/,
    switchover: 'repmgr standby switchover',
  },
  {
    name: 'pg_auto_failover',
    session: /^pgautofailover_standby_\d+$/,
    file: 'postgresql-auto-failover.conf',
    program: /^(pg_autoctl|pgautofailover)$/,
    switchover: 'pg_autoctl perform switchover',
  },
  {
    name: 'Stolon',
    session: /^stolon_[0-9a-f]{8}$/,
    file: '../keeperstate',
    program: /^stolon-keeper$/,
    switchover: 'stolonctl failkeeper',
  },
  {
    name: 'Pacemaker',
    setting: /^\s*include\b[^#]*\brep_mode\.conf/,
    program: /^(pcs|crm|crm_resource|pacemaker)$/,
    switchover: 'pcs resource move',
  },
  {
    name: 'CloudNativePG',
    session: /^cnpg-instance-manager$/,
    setting: /^\s*cnpg\.config_sha256\b/,
    switchover: 'kubectl cnpg promote',
  },
]

/** CloudNativePG writes its settings to custom.conf. */
const CONFIG_FILES = ['postgresql.conf', 'postgresql.auto.conf', 'custom.conf']

/**
 * Only privileged roles count, because any client can choose its `application_name`, and could otherwise block a
 * recovery.
 */
const SESSIONS_SQL = `select distinct application_name as name from pg_stat_activity a join pg_roles r on r.oid = a.usesysid
  where r.rolsuper or r.rolreplication`

/** Returns true if Patroni is connected to the server. Needs no privilege, and no access to the server's host. */
export const hasPatroniSession = async (client: Client): Promise<boolean> =>
  (await queryColumn(client, SESSIONS_SQL)).some((name) => PATRONI_SESSION.test(name))

/** The places in which a manager leaves evidence. */
interface ManagedServer {
  dataDir: string
  /** The folder of postgresql.conf, if that is outside the data directory. */
  configDir?: string
  /** The configured commands that stop and start the server. */
  commands?: readonly (readonly string[])[]
  /** Runs a query on the server. Omit it if the server is down. */
  query?: (sql: string) => Promise<{ name: string }[]>
}

/** A cluster manager, and the evidence for it. */
interface DetectedManager extends Pick<ClusterManager, 'name' | 'switchover'> {
  /** A clause for messages, such as "it is connected to the server". */
  evidence: string
  /**
   * The steps that remove the traces of a manager that is no longer used, such as "delete patroni.dynamic.json". May be
   * empty.
   */
  cleanup: string[]
}

/**
 * Returns the cluster manager of a server, whether it is active, paused or stopped. Files are only found on the
 * server's host. Never throws.
 */
export async function detectClusterManager({
  dataDir,
  configDir,
  commands = [],
  query,
}: ManagedServer): Promise<DetectedManager | undefined> {
  const sessions = (await query?.(SESSIONS_SQL).catch(() => [])) ?? []
  // The server's last command line names a configuration outside the data directory, as on Debian.
  const options = await readFile(join(dataDir, 'postmaster.opts'), 'utf8').catch(() => '')
  const external = configDir ? join(configDir, 'postgresql.conf') : /config[_-]file=([^"]+)"/.exec(options)?.[1]
  const paths = [...CONFIG_FILES.map((name) => join(dataDir, name)), ...(external ? [external] : [])]
  const configs = await Promise.all(
    paths.map(async (path) => ({ path, lines: (await readFile(path, 'utf8').catch(() => '')).split('\n') })),
  )
  const programs = commands.flatMap(listProgramNames)

  for (const { name, session, file, setting, program, switchover } of MANAGERS) {
    const path = file && (await isAccessiblePath(join(dataDir, file))) && join(dataDir, file)
    const config = configs.find(({ lines }) => lines.some((line) => setting?.test(line)))?.path
    const called = programs.find((word) => program?.test(word))
    const evidence =
      (sessions.some((row) => session?.test(row.name)) && 'it is connected to the server') ||
      (path && `${path} exists`) ||
      (config && `${config} has its settings`) ||
      (called && `the commands that stop and start the server use ${called}`)
    if (!evidence) continue
    const cleanup = [
      path && `delete ${path}`,
      config && `remove its settings from ${config}`,
      called && 'configure commands that stop and start PostgreSQL itself',
    ]
    return { name, switchover, evidence, cleanup: cleanup.filter((step) => typeof step === 'string') }
  }
  return undefined
}

/**
 * Lists the words of a command that may name a program or a service. Other paths, such as /var/lib/patroni, do not
 * count.
 */
function listProgramNames(command: readonly string[]): string[] {
  const words = command.flatMap((argument) => argument.split(/[\s;&|'"]+/))
  return words.map((word) =>
    (/\/(s?bin|init\.d)\/[^/]+$/.test(word) ? basename(word) : word).replace(/(@.*|\.service)$/, ''),
  )
}
