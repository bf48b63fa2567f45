/** Starts and stops the servers of a rehearsal, each in its own sandbox that reaches only the other server. */
import { join } from 'node:path'
import { findRunningInstance, ISOLATION_SETTINGS, sandboxPostgres } from '../../postgres/instance/isolated-instance.ts'
import type { Command } from '../../util/process/command.ts'
import type { Endpoint } from '../../util/process/sandbox.ts'
import { getRebuildPaths } from '../rebuild/progress-file.ts'
import type { Site } from '../site.ts'

// `$0` is the data directory. The further arguments are the server's command, or its PID. The log is locked while the
// sandbox exists.
const SCRIPTS = {
  start: `if [ -e "$0.masked" ]; then echo 'the service is masked' >&2; exit 1; fi
flock -n "$0.log" rm -f "$0/postmaster.pid" || exit 0
setsid flock -o "$0.log" "$@" >>"$0.log" 2>&1 &
until grep -qsE '^(ready|standby)' "$0/postmaster.pid"; do kill -0 $! 2>/dev/null || { tail -n 3 "$0.log" >&2; exit 1; }; sleep 0.05; done`,
  stop: '[ -z "$1" ] || { kill -INT "$1"; flock "$0.log" true; }',
  mask: 'touch "$0.masked"',
  unmask: 'rm -f "$0.masked"',
}

/**
 * Returns the command that takes the place of a supervisor command on the site of a rehearsal. `peer` is the other
 * server.
 */
export async function buildScratchSupervisorCommand(
  site: Site,
  peer: Endpoint,
  verb: keyof typeof SCRIPTS,
): Promise<Command> {
  const { dataDir, binDir, address, port } = site
  const script = ['-c', SCRIPTS[verb], dataDir]
  if (verb !== 'start')
    return { program: 'sh', args: [...script, String((await findRunningInstance(dataDir))?.pid ?? '')] }
  const args = ['-D', dataDir, `--cluster_name=${ISOLATION_SETTINGS.cluster_name}`]
  const server = await sandboxPostgres(
    { program: join(binDir, 'postgres'), args },
    {
      // The fence finds the port forwarder in this directory, and pg_rewind and pg_basebackup skip the forwarder's
      // sockets.
      dir: join(dataDir, 'pg_stat_tmp'),
      writable: [dataDir],
      readable: [getRebuildPaths(dataDir).passfile],
      listens: [{ address, port }],
      peers: [peer],
      outlivesWorker: true,
    },
  )
  return { ...server, program: 'sh', args: [...script, server.program, ...server.args] }
}
