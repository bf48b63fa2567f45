/**
 * Stops and starts the server of a paused Patroni cluster. Patroni would start it without the recovery target of a
 * restore.
 */
import { join } from 'node:path'
import { quoteShellArg } from '../../core/shell.ts'

/** Returns idempotent commands, which must run as PostgreSQL's user. `configDir` is the folder of postgresql.conf. */
export function buildPgCtlCommands({
  binDir,
  dataDir,
  configDir = dataDir,
}: {
  binDir: string
  dataDir: string
  configDir?: string
}) {
  const pgCtl = (script: string, ...more: string[]) => ['sh', '-c', script, join(binDir, 'pg_ctl'), dataDir, ...more]
  const options = `--config-file=${quoteShellArg(join(configDir, 'postgresql.conf'))}`
  return {
    stop: pgCtl('! "$0" status -D "$1" >/dev/null 2>&1 || exec "$0" stop -D "$1" -m fast -t 280'),
    start: pgCtl('"$0" status -D "$1" >/dev/null 2>&1 || exec "$0" start -D "$1" -l /dev/null -t 280 -o "$2"', options),
  }
}
