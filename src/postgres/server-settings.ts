/** Reads and formats the settings of a PostgreSQL server. */

/** Values by setting name, in the syntax of postgresql.conf and without quotes. */
export type ServerSettings = Record<string, string>

/** Formats settings as the lines of a PostgreSQL configuration file. */
export const formatSettings = (settings: ServerSettings): string =>
  Object.entries(settings)
    .map(([name, value]) => `${name} = '${value.replaceAll('\\', '\\\\').replaceAll("'", "''")}'\n`)
    .join('')
