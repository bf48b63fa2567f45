/** The sources that `init` writes for the databases of a server. */
import { formatBytes } from '../../core/readable.ts'
import { formatConnection } from '../../drivers/postgres-common/connect.ts'
import type { DiscoveredDatabase, DiscoveredServer } from './look-at-server.ts'

/** The template uses this name for the source that backs up the configuration. */
const RESERVED_SOURCE_NAMES = ['holdfast-config']

export interface NamedDatabase extends DiscoveredDatabase {
  /** The name of the database's source. */
  source: string
}

/** Assigns a valid, unique source name to each database that is backed up. */
export function nameSources(databases: readonly DiscoveredDatabase[]): NamedDatabase[] {
  const taken = new Set(RESERVED_SOURCE_NAMES)
  return databases
    .filter(({ leftOut }) => leftOut === undefined)
    .map((database) => {
      const plain = toSourceName(database.name)
      let source = plain
      for (let count = 2; taken.has(source); count++) source = `${plain.slice(0, 58)}-${count}`
      taken.add(source)
      return { ...database, source }
    })
}

function toSourceName(name: string): string {
  const plain = name
    .normalize('NFKD')
    .replaceAll(/\p{M}/gu, '')
    .toLowerCase()
    .replaceAll(/[^a-z0-9_-]+/g, '-')
    .replace(/^[-_]+|-+$/g, '')
  return plain.slice(0, 63) || 'database'
}

/** Escapes a password for use inside single quotes in a connection string. */
export const escapePassword = (password: string): string => password.replace(/[\\']/g, '\\$&')

/** Renders the entries under `sources:`. The password is a reference to `passwordFile`. */
export function renderSourcesYaml(
  { words, superuser }: DiscoveredServer,
  databases: readonly NamedDatabase[],
  passwordFile: string,
): string {
  const { password, ...publicParameters } = words
  return databases
    .map(({ name, source, bytes: size }) => {
      const connection =
        formatConnection(publicParameters, { dbname: name }) + (password === undefined ? '' : ` password='\${file:${passwordFile}}'`)
      return renderSourceEntry(source, JSON.stringify(connection), {
        about: size === undefined ? '' : `, ${formatBytes(size)} when this was written`,
        superuser,
      })
    })
    .join('\n')
}

/** The placeholder source that is written if no server was found. */
export const EXAMPLE_SOURCE = renderSourceEntry(
  'orders',
  '$' + '{env:ORDERS_DSN}   # host=db.example.com dbname=orders user=backup password=… sslmode=verify-full',
)

function renderSourceEntry(source: string, connection: string, { about = '', superuser = true } = {}): string {
  return `  ${/^(?!null$)[a-z]/.test(source) ? source : `"${source}"`}:
    driver: postgres-logical     # pg_dump of one database${about}
    connection: ${connection}
${superuser ? '' : '    rolePasswords: false         # only a superuser may read them\n'}    repository: hot
    schedules:
      logical:   { calendar: "daily 03:30" }
      retention: { calendar: "daily 05:00" }
    retention: { keepLast: 7, weekly: 4, monthly: 12 }
    verify:
      restore: weekly            # restores the newest backup to a private instance and compares it
#      checks:                   # your own checks of the restored database
#        - { name: there are tables, sql: "select count(*) > 0 from pg_tables where schemaname = 'public'" }
    freshness: 25h               # holdfast status says STALE beyond this
`
}
