/** Describes an application under test, and runs its programs against a database. */
import { delimiter, join } from 'node:path'
import type { Command, Environment } from '../../src/util/process/command.ts'
import { run } from '../../src/util/process/run.ts'
import type { Cluster } from '../toolbox/postgres.ts'

/** The name of the application's database on both servers. */
export const DATABASE = 'application'

/** An application that creates its own database. Each method throws if it fails. */
export interface Application {
  /** The name for `--only`. */
  name: string
  /** The product name and its pinned version, for the manual. */
  title: string
  /** Further clauses of `CREATE DATABASE`. */
  databaseOptions?: string
  /**
   * True if the database has objects without which Holdfast refuses a warm standby, unless it has `skipUnrestorable`.
   */
  skipUnrestorable?: boolean
  /** Installs the application into the cache if it is missing. Returns the directory. */
  install(signal: AbortSignal): Promise<string>
  /** Creates the schema and some data in an empty database. */
  create(deployment: Deployment): Promise<unknown>
  /** Changes some data. It is called several times. */
  change(deployment: Deployment): Promise<unknown>
  /** The application's own check of a database on which `create` and one `change` have run. It may write. */
  check?: { description: string; run(deployment: Deployment): Promise<unknown> }
}

/** An installed application, with the server and the role that it connects to. */
export interface Deployment {
  /** The directory that `install` returned. */
  packageDir: string
  /** The working directory. It is the same for all steps. */
  dir: string
  cluster: Cluster
  role: string
  signal: AbortSignal
}

/**
 * Builds a command that finds the application's packages, and the database through libpq's variables or `DATABASE_URL`.
 */
export function buildCommand(
  { packageDir, dir, cluster, role }: Deployment,
  [program = '', ...args]: string[],
  env?: Environment,
): Command {
  const defaults = {
    PATH: [join(packageDir, 'bin'), cluster.binDir, process.env['PATH']].join(delimiter),
    PYTHONPATH: [packageDir, dir].join(delimiter),
    PGHOST: cluster.address,
    PGPORT: String(cluster.port),
    PGUSER: role,
    PGDATABASE: DATABASE,
    DATABASE_URL: `postgresql://${role}@${cluster.address}:${cluster.port}/${DATABASE}`,
    DO_NOT_TRACK: '1',
  }
  return { program, args, cwd: dir, env: { ...defaults, ...env } }
}

/**
 * Runs a program of the application, and returns its standard output.
 *
 * @throws PROCESS_FAILED unless it exits with 0, and PROCESS_TIMEOUT after 15 minutes.
 */
export const runProgram = (deployment: Deployment, words: string[], env?: Environment): Promise<string> =>
  runCommand(deployment, buildCommand(deployment, words, env))

/** Like `runProgram`, for the text of a Python script. */
export const runPython = (deployment: Deployment, script: string, env?: Environment): Promise<string> =>
  runCommand(deployment, { ...buildCommand(deployment, ['python3', '-'], env), stdin: script })

/** Like `runProgram`, for the text of an ES module. It can import the application's packages and `assert`. */
export function runNode(deployment: Deployment, script: string): Promise<string> {
  const command = buildCommand(deployment, [process.execPath, '--input-type=module'])
  return runCommand(deployment, {
    ...command,
    cwd: deployment.packageDir,
    stdin: `import assert from 'node:assert'\n${script}`,
  })
}

async function runCommand({ signal }: Deployment, command: Command): Promise<string> {
  return (await run(command, { signal, timeoutMs: 900_000 })).stdout
}
