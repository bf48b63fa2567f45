/** Describes where repositories are, and finds sources whose backups would be lost together with their data. */
import { listSourceRepositories } from '../../config/lookup.ts'
import type { Config, RepositoryConfig, SourceConfig } from '../../config/schema.ts'
import { resolveSecret } from '../../util/settings/secrets.ts'
import { pathExists } from '../../util/filesystem/missing-files.ts'
import { inspectFileSystem } from '../../util/filesystem/mounts.ts'
import { isThisMachine } from '../../util/network/local-address.ts'
import { listConfiguredServers } from '../../postgres/connection/conninfo.ts'
import { getTraits } from '../../drivers/registry.ts'
import { locateRepository } from '../../repository/stores/registry.ts'

/**
 * Returns the names of the sources whose data and repositories, including all replicas, are on this machine. Never
 * throws: a source or repository with an unknown location counts as remote. Reads no repository.
 */
export async function findSourcesWithoutRemoteCopy({ sources, repositories }: Config): Promise<string[]> {
  const isLocal = async (name: string) => repositories[name] !== undefined && isLocalRepository(repositories[name])
  const found = await Promise.all(
    Object.entries(sources).map(async ([name, source]) => {
      // pgBackRest stores the data in a repository of its own, which this configuration does not locate.
      if (getTraits(source).engineRepositories) return []
      const checks = [isLocalSource(source), ...listSourceRepositories(source).map(isLocal)]
      return (await Promise.all(checks.map((check) => check.catch(() => false)))).every(Boolean) ? [name] : []
    }),
  )
  return found.flat()
}

async function isLocalRepository(repository: RepositoryConfig): Promise<boolean> {
  const { localPath, endpoint, sshHost } = locateRepository(repository)
  if (localPath) return (await inspectFileSystem(localPath)) === 'local' && pathExists(localPath)
  const host = endpoint ? new URL(endpoint).hostname : sshHost
  return host !== undefined && isThisMachine(host)
}

/**
 * Returns true if the data of a source is on this machine, judging by its address. Throws if a secret cannot be
 * resolved.
 */
export async function isLocalSource(source: SourceConfig): Promise<boolean> {
  const { nodes, path, connection, ssh, urls = [] } = getTraits(source)
  // A driver that reads files runs on the machine that has the data.
  if (path) return true
  if (nodes) return nodes.every(({ address }) => isThisMachine(address))
  if (connection) {
    const servers = listConfiguredServers(await resolveSecret(connection))
    const isLocal = servers.every(
      ({ host = 'localhost', hostaddr = host }) => hostaddr.startsWith('/') || isThisMachine(hostaddr),
    )
    // Behind a bastion, localhost is the bastion.
    return isLocal && (!ssh || isThisMachine(ssh.host))
  }
  for (const url of urls) if (!isThisMachine(new URL(await resolveSecret(url)).hostname)) return false
  return urls.length > 0
}
