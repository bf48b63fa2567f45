/** Installs the package and runs its servers, for the benchmarks that measure whole commands. */
import { mkdir, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { stringify } from 'yaml'
import { type Command, describeCommand } from '../../src/util/process/command.ts'
import { type Daemon, run, startDaemon } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { installHoldfast } from '../package/install.ts'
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

/** The installed command, with a configuration. */
export interface ConfiguredHoldfast {
  /** Runs a command, and returns its JSON result. Throws unless the exit code is 0. */
  run<Result>(...args: string[]): Promise<Result>
  /** Starts a long-running command such as `worker`, and waits until its output contains `readyText`. */
  start(args: string[], readyText: string): Promise<HoldfastServer>
}

interface HoldfastServer extends Daemon {
  /** Waits until `isComplete` accepts the output so far. Throws if the process exits first. */
  waitForLog(label: string, isComplete: (log: string) => boolean): Promise<unknown>
}

/** A running `holdfast up`. */
export interface RunningHoldfast extends HoldfastServer, Pick<ConfiguredHoldfast, 'run'> {
  pageUrl: string
}

export interface Installation extends RunningHoldfast {
  backUp(source: TinySource): Promise<unknown>
}

/** Both sources back up the same database. Every backup of `pruned` deletes one recovery point. */
export type TinySource = 'tiny' | 'pruned'

/**
 * Starts `holdfast up` with the notifier enabled, and waits for its verified first backups. Then takes a second backup
 * of each tiny source, after which retention keeps a constant number of recovery points of `pruned`.
 *
 * @param otherSources - The names of further sources. They must have recovery points, or they would get a first backup.
 */
export async function startInstallation(
  bench: Bench,
  { holdfast, connection, keys }: InstalledPackage,
  { name, repository, otherSources = [] }: { name: string; repository: object; otherSources?: string[] },
): Promise<Installation> {
  const port = await freePort()
  const source = (keepLast: number) => ({
    driver: 'postgres-logical',
    connection,
    repository: 'hot',
    retention: { keepLast },
  })
  const config = {
    repositories: { hot: repository },
    ...keys,
    notifications: { heartbeat: `http://127.0.0.1:${port}/healthz`, allowPrivateAddresses: true },
    sources: {
      tiny: source(1000),
      pruned: source(1),
      ...Object.fromEntries(otherSources.map((other) => [other, source(1000)])),
    },
  }
  const running = await startHoldfastUp(bench, holdfast, { name, config, port })
  await running.waitForLog('the first backups of holdfast up', (log) => {
    if (/cannot take|NOT verified/.test(log)) throw new Error(`holdfast up failed:\n${log}`)
    return log.match(/the first backup is verified/g)?.length === 2
  })
  const backUp = (tiny: TinySource) => running.run('backup', tiny)
  for (const tiny of ['tiny', 'pruned'] as const) await backUp(tiny)
  return { ...running, backUp }
}

/**
 * Like `configureHoldfast`, and then starts `holdfast up` with the web UI on `port` and the further arguments `args`.
 */
export async function startHoldfastUp(
  bench: Bench,
  holdfast: string,
  options: { name: string; config: object; port?: number; args?: string[] },
): Promise<RunningHoldfast> {
  const { name, config, port = await freePort(), args = [] } = options
  const temporal = { address: `127.0.0.1:${await freePort()}` }
  const { run, start } = await configureHoldfast(bench, holdfast, name, { temporal, ...config })
  return {
    ...(await start(['up', '--port', String(port), ...args], ' is up with ')),
    run,
    pageUrl: `http://127.0.0.1:${port}`,
  }
}

/**
 * Writes the configuration into the subdirectory `name`, and initializes its repositories.
 *
 * @param holdfast - The path of the `holdfast` command.
 */
export async function configureHoldfast(
  bench: Bench,
  holdfast: string,
  name: string,
  config: object,
): Promise<ConfiguredHoldfast> {
  const dir = join(bench.dir, name)
  await mkdir(dir)
  const configFile = join(dir, 'holdfast.yaml')
  await writeFile(configFile, stringify(config))
  await initRepositories(configFile)
  const command = (args: string[]) => ({ program: holdfast, args: ['--config', configFile, ...args] })
  let servers = 0
  return {
    run: async (...args) => JSON.parse((await run(command(['--json', ...args]), { signal: bench.signal })).stdout),
    async start(args, readyText) {
      const server = await startServer(bench, command(args), join(dir, `${args[0]}-${++servers}.log`))
      await server.waitForLog(`the start of holdfast ${args[0]}`, (log) => log.includes(readyText))
      return server
    },
  }
}

async function startServer({ cleanup, signal }: Bench, command: Command, logFile: string): Promise<HoldfastServer> {
  const daemon = await startDaemon(command, { logFile })
  cleanup.add(() => daemon.stop({ graceMs: 60_000 }))
  let hasExited = false
  void daemon.exited.then(() => {
    hasExited = true
  })
  const waitForLog: HoldfastServer['waitForLog'] = (label, isComplete) => {
    const check = async () => {
      const log = await readFile(logFile, 'utf8')
      if (hasExited) throw new Error(`${describeCommand(command)} exited:\n${log}`)
      return isComplete(log)
    }
    return until(check, { timeoutMs: 900_000, everyMs: 500, label, signal })
  }
  return { ...daemon, waitForLog }
}

/**
 * Packs Holdfast and installs it in the benchmark's directory, unless `--command` was given. Returns the path of the
 * `holdfast` command.
 */
export async function installPackage({ dir, say, signal, command }: Bench): Promise<string> {
  if (command) return command
  say('building the release archive, and unpacking it')
  return installHoldfast(join(dir, 'prefix'), { signal })
}
