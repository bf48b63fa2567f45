/** Runs `holdfast up` from the installed package, for the benchmarks of start-up time, memory and S3 requests. */
import { mkdir, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { stringify } from 'yaml'
import { type Daemon, run, startDaemon } from '../../src/process/run.ts'
import { until } from '../../src/process/wait.ts'
import { freePort } from '../toolbox/ports.ts'
import { initRepositories } from '../toolbox/repositories.ts'
import type { Bench } from './bench.ts'

/** The resources that the installations of one benchmark run share. */
export interface InstalledPackage {
  /** The path of the `holdfast` command. */
  holdfast: string
  /** The connection string of a database with one small table. */
  connection: string
  /** The sections `encryption` and `signing` of the configuration. */
  keys: { encryption: { recipients: string[]; identityFile: string }; signing: object }
}

export interface Installation extends Daemon {
  pageUrl: string
  backUp(source: TinySource): Promise<unknown>
}

/** Both sources back up the same database. Every backup of `pruned` deletes one recovery point. */
export type TinySource = 'tiny' | 'pruned'

/**
 * Starts `holdfast up` with the notifier enabled, and waits for its verified first backups. Then takes a second backup of each tiny source,
 * after which retention keeps a constant number of recovery points of `pruned`.
 *
 * @param otherSources - The names of further sources. They must have recovery points, or they would get a first backup.
 */
export async function startInstallation(
  { dir: benchDir, cleanup, signal }: Bench,
  { holdfast, connection, keys }: InstalledPackage,
  { name, repository, otherSources = [] }: { name: string; repository: object; otherSources?: string[] },
): Promise<Installation> {
  const dir = join(benchDir, name)
  await mkdir(dir)
  const [configFile, logFile, port] = [join(dir, 'holdfast.yaml'), join(dir, 'up.log'), await freePort()]
  const pageUrl = `http://127.0.0.1:${port}`
  const source = (keepLast: number) => ({ driver: 'postgres-logical', connection, repository: 'hot', retention: { keepLast } })
  const config = {
    temporal: { address: `127.0.0.1:${await freePort()}` },
    repositories: { hot: repository },
    ...keys,
    notifications: { heartbeat: `${pageUrl}/healthz`, allowPrivateAddresses: true },
    sources: { tiny: source(1000), pruned: source(1), ...Object.fromEntries(otherSources.map((other) => [other, source(1000)])) },
  }
  await writeFile(configFile, stringify(config))
  await initRepositories(configFile)

  const command = (...args: string[]) => ({ program: holdfast, args: ['--config', configFile, ...args] })
  const daemon = await startDaemon(command('up', '--port', String(port)), { logFile })
  cleanup.add(() => daemon.stop({ graceMs: 60_000 }))
  let hasExited = false
  void daemon.exited.then(() => {
    hasExited = true
  })
  const isReady = async () => {
    const log = await readFile(logFile, 'utf8')
    if (hasExited || /cannot take|NOT verified/.test(log)) throw new Error(`holdfast up failed:\n${log}`)
    return log.match(/the first backup is verified/g)?.length === 2
  }
  await until(isReady, { timeoutMs: 900_000, everyMs: 500, label: 'the first backups of holdfast up', signal })
  const backUp = (tiny: TinySource) => run(command('backup', tiny), { signal })
  for (const tiny of ['tiny', 'pruned'] as const) await backUp(tiny)
  return { ...daemon, pageUrl, backUp }
}
