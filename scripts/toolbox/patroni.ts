/** Starts a real Patroni on an existing PostgreSQL server. It uses its built-in Raft store, so no etcd is needed. */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { SiteConfig } from '../../src/config/schema.ts'
import { freePort } from './ports.ts'
import { createPostgresDir, OS_USER } from './postgres.ts'
import { ensurePythonPackages } from './python.ts'
import { sharedCacheDir } from './releases.ts'
import { type Server, startServer } from './server.ts'

const VERSION = '4.1.6'

/** Installs Patroni if it is missing, and returns the directory for `PYTHONPATH`. */
export const ensurePatroni = (): Promise<string> =>
  ensurePythonPackages(`patroni-${VERSION}`, [`patroni[raft,etcd3,psycopg2-binary]==${VERSION}`], sharedCacheDir())

/**
 * Lets Patroni take over the running primary `site`, and resolves once it is the leader. Stopping Patroni also stops
 * the server.
 */
export async function startPatroni(site: SiteConfig, dir: string): Promise<Server> {
  const installed = await ensurePatroni()
  await createPostgresDir(dir, 0o755)
  const [api, server] = [`127.0.0.1:${await freePort()}`, `${site.address}:${site.port}`]
  const config = {
    scope: 'holdfast',
    name: site.host,
    restapi: { listen: api, connect_address: api },
    raft: { data_dir: dir, self_addr: `127.0.0.1:${await freePort()}` },
    bootstrap: { dcs: { loop_wait: 1, postgresql: { use_slots: false } } },
    postgresql: {
      listen: server,
      connect_address: server,
      data_dir: site.dataDir,
      bin_dir: site.binDir,
      pgpass: join(dir, 'pgpass'),
      authentication: { superuser: { username: 'postgres' }, replication: { username: 'repl' } },
    },
  }
  const file = join(dir, 'patroni.yml')
  await writeFile(file, JSON.stringify(config))
  return startServer({
    what: `Patroni on ${api}`,
    // The system's Python, because the user `postgres` may not be able to run the one on PATH. -S hides its own
    // packages.
    command: {
      program: '/usr/bin/python3',
      args: ['-S', '-m', 'patroni', file],
      env: { PYTHONPATH: installed },
      cwd: dir,
      user: OS_USER,
    },
    logFile: join(dir, 'patroni.log'),
    isReady: () =>
      fetch(`http://${api}/leader`).then(
        (reply) => reply.ok,
        () => false,
      ),
    cleanUp: async () => {},
  })
}
