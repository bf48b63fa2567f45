/** How a restored cluster is started by hand, and how one connects to it then. */
import { access, appendFile, constants, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { shortPath } from '../drivers/common/short-path.ts'
import { changeOwner } from '../drivers/postgres-common/folder.ts'
import { scratchSocketDir } from '../drivers/postgres-common/instance.ts'
import { findBinDir } from '../drivers/postgres-common/programs.ts'
import { readControlData, getRequiredSettings } from '../drivers/postgres-physical/controldata.ts'
import { quoteShellArg } from '../core/shell.ts'

/** The port cannot conflict with another server, because the socket has a private directory. */
export const PORT = '5432'

export interface RestoredCluster {
  dataDir: string
  into: string
  user: string | undefined
}

/** Returns the commands that start the cluster and connect to it, in order. */
export async function listStartCommands({ dataDir, into, user }: RestoredCluster): Promise<string[]> {
  const as = user ? `runuser -u ${user} -- ` : ''
  const major = await readMajorVersion(dataDir)
  const found = await findInstalledBinDir(major)
  const program = (name: string) => quoteShellArg(join(found ?? debianFolder(major), name))
  const socket = scratchSocketDir(into)
  const link = shortPath(into)
  return [
    `# PostgreSQL ${major}. It accepts only connections through the socket in ${socket}; to change that, set listen_addresses in ${join(dataDir, 'postgresql.auto.conf')}`,
    ...(link === into
      ? []
      : [
          `# That path is a link, because the folder is too long for a socket. If a reboot removes it: ln -sT ${quoteShellArg(into)} ${link}`,
        ]),
    `# To stop before a mistake, first add recovery_target_time = '2026-01-15 12:00:00+00' and recovery_target_action = 'promote' to that file`,
    ...(found ? [] : [`# PostgreSQL ${major} is not installed on this machine: install it, then restore again`]),
    `${as}${program('pg_ctl')} -D ${quoteShellArg(dataDir)} -l ${quoteShellArg(join(into, 'log'))} -t 3600 -w start`,
    `${as}${program('psql')} -h ${quoteShellArg(socket)} -p ${PORT} -U postgres -d postgres`,
  ]
}

const DEFAULT_CONFIG_FILES = {
  'postgresql.conf': '# Holdfast did not back up the configuration of the source. What this copy needs is in postgresql.auto.conf\n',
  'pg_hba.conf': '# Holdfast did not back up the rules of the source. Only local users can reach this copy\nlocal all all trust\n',
  'pg_ident.conf': '',
}

/**
 * Creates missing configuration files. Debian keeps them outside the data directory, so a backup may lack them.
 *
 * @returns The settings that must be at least as large as on the source. Empty if the backup includes postgresql.conf.
 */
export async function completeConfiguration({ dataDir, user }: Pick<RestoredCluster, 'dataDir' | 'user'>): Promise<Record<string, string>> {
  const hasOwnConfig = await fileExists(join(dataDir, 'postgresql.conf'))
  for (const [name, text] of Object.entries(DEFAULT_CONFIG_FILES)) {
    const file = join(dataDir, name)
    if (await fileExists(file)) continue
    await writeFile(file, text, { mode: 0o600 })
    if (user) await changeOwner(user, file)
  }
  // The source's postgresql.conf may point to the source's directories, which the restored server must not use.
  if (hasOwnConfig) await appendFile(join(dataDir, 'postgresql.conf'), `\n# added by the restore\n${formatPathSettings(dataDir)}`)
  const binDir = hasOwnConfig ? undefined : await findInstalledBinDir(await readMajorVersion(dataDir))
  return binDir ? getRequiredSettings(await readControlData({ dataDir, binDir })) : {}
}

const formatPathSettings = (dataDir: string) =>
  Object.entries({ data_directory: dataDir, hba_file: join(dataDir, 'pg_hba.conf'), ident_file: join(dataDir, 'pg_ident.conf') })
    .map(([name, path]) => `${name} = '${path.replaceAll("'", "''")}'\n`)
    .join('')

const readMajorVersion = async (dataDir: string) => (await readFile(join(dataDir, 'PG_VERSION'), 'utf8')).trim()

const debianFolder = (major: string) => `/usr/lib/postgresql/${major}/bin`

const findInstalledBinDir = (major: string): Promise<string | undefined> =>
  findBinDir({ version: major, server: true }).catch(() => undefined)

const fileExists = (path: string) =>
  access(path, constants.F_OK).then(
    () => true,
    () => false,
  )
