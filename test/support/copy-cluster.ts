/** Creates a second server with the history of a running one. */
import { appendFile, mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { type Cluster, createPostgresDir, formatPostgresSettings, openCluster } from '../../scripts/toolbox/postgres.ts'

/** Copies a running cluster into a stopped standby that has no primary to follow. */
export async function copyCluster(original: Cluster, dir: string, copyPort: number): Promise<Cluster> {
  await mkdir(dir, { mode: 0o755 })
  const cluster = openCluster({ dir, address: original.address, port: copyPort })
  await createPostgresDir(cluster.socketDir, 0o755)
  await original.basebackupTo(cluster.dataDir)
  const settings = { port: String(copyPort), unix_socket_directories: cluster.socketDir }
  await appendFile(join(cluster.dataDir, 'postgresql.auto.conf'), formatPostgresSettings(settings))
  await appendFile(join(cluster.dataDir, 'standby.signal'), '')
  return cluster
}
