/** Runs `holdfast up` from this checkout, and uses its command line as an operator's script would. */
import { appendFile, mkdir, readFile, writeFile } from 'node:fs/promises'
import { delimiter, join } from 'node:path'
import { stringify } from 'yaml'
import { until } from '../../src/util/concurrency/wait.ts'
import type { PendingDecision } from '../../src/contract/decisions.ts'
import type { BackupResult } from '../../src/contract/results.ts'
import type { WarmStandbyPromotion, WarmStandbyUpdate } from '../../src/contract/warm-standby.ts'
import { EXIT } from '../../src/core/errors.ts'
import { formatWarning } from '../../src/core/warnings.ts'
import type { Command } from '../../src/util/process/command.ts'
import { run, type RunResult, startDaemon } from '../../src/util/process/run.ts'
import type { Cleanup } from '../quickstart/stack.ts'
import { freePort } from '../toolbox/ports.ts'
import type { Cluster } from '../toolbox/postgres.ts'
import { initRepositories } from '../toolbox/repositories.ts'
import { DATABASE } from './application.ts'
import { createKeys } from '../installation.ts'

const PROGRAM = join(import.meta.dirname, '../holdfast')
const SOURCE = 'application'
const SKIP_OPTION = '--skip-unrestorable'

/** The name of the entry of `servers` for the newer server. */
export const TARGET_SERVER = 'newer'

export interface HoldfastOptions {
  /** The directory for the configuration, the repository and the logs. It is created. */
  dir: string
  /** The server to back up. It needs the roles `backup` and `restore`. */
  source: Cluster
  /** The newer server. It needs the role `restore`. */
  target: Cluster
  /** The role mapping of the warm standby on `target`, and its setting `skipUnrestorable`. */
  standby: { roles: Record<string, string>; skipUnrestorable: boolean }
  cleanup: Cleanup
  signal: AbortSignal
}

export interface HoldfastCommands {
  /** Takes a backup, and verifies it by a restore. Throws unless the verification passes. */
  backUp(...args: string[]): Promise<BackupResult>
  /** Waits for the update of the warm standby that the last backup has started. Throws if it fails. */
  awaitStandby(): Promise<WarmStandbyUpdate>
  /** Promotes the warm standby. Throws if that fails. */
  promote(): Promise<WarmStandbyPromotion>
  /**
   * Starts a restore of the recovery point `id`, and confirms its preview. If the restore is refused with the advice to
   * use `--skip-unrestorable`, it is repeated with that option. Throws if it fails.
   *
   * @returns `preview` has the text of the previews, and of the refusal if there was one.
   */
  restore(id: string, ...args: string[]): Promise<{ preview: string; hasSkipOption: boolean }>
}

/** Starts Holdfast with an empty repository. Every command and its output is appended to `commands.log` in `dir`. */
export async function startHoldfast(options: HoldfastOptions): Promise<HoldfastCommands> {
  const { dir, target, signal } = options
  const configFile = await writeConfig(options)
  // The worker finds the client programs of the newer server on PATH.
  const env = { PATH: [process.env['PATH'], target.binDir].join(delimiter) }
  const command = (args: string[]) => ({ program: PROGRAM, args: ['--config', configFile, ...args], env })
  await startUp(command(['up', '--no-schedules', '--port', String(await freePort())]), options)

  async function runHoldfast(...args: string[]): Promise<RunResult> {
    const result = await run(command(['--json', ...args]), { signal, accept: Object.values(EXIT), timeoutMs: 900_000 })
    await appendFile(
      join(dir, 'commands.log'),
      `$ holdfast ${args.join(' ')}\n${result.stderr}${result.stdout}exit code ${result.exitCode}\n\n`,
    )
    return result
  }

  async function restoreAndConfirm(args: string[]): Promise<{ result: RunResult; preview: string }> {
    const result = await runHoldfast('restore', SOURCE, ...args)
    if (result.exitCode !== EXIT.unconfirmed) return { result, preview: '' }
    const { workflowId, preview } = JSON.parse(result.stdout) as PendingDecision & { workflowId: string }
    return {
      result: await runHoldfast('run', 'confirm', workflowId, '--preview', String(preview.number)),
      preview: [preview.loss, preview.notes, preview.details].flat().join('\n'),
    }
  }

  let lastBackupRun = ''
  return {
    async backUp(...args) {
      const started = await runHoldfast('backup', SOURCE, '--verify', 'full', '--detach', ...args)
      lastBackupRun = parseResult<{ workflowId: string }>(started).workflowId
      const backup = parseResult<BackupResult>(await runHoldfast('run', 'follow', lastBackupRun))
      if (!backup.verification?.ok)
        throw new Error(`${backup.id} is not verified: ${backup.warnings.map(formatWarning).join('; ')}`)
      return backup
    },
    awaitStandby: async () => parseResult(await runHoldfast('run', 'follow', `${lastBackupRun}/warm-standby`)),
    promote: async () => parseResult(await runHoldfast('warm-standby', 'promote', SOURCE, '--confirm', SOURCE)),
    async restore(...args) {
      const first = await restoreAndConfirm(args)
      const refusal = hasFinished(first.result) ? '' : describeFailure(first.result)
      const hasSkipOption = refusal.includes(SKIP_OPTION)
      const last = hasSkipOption ? await restoreAndConfirm([...args, SKIP_OPTION]) : first
      parseResult(last.result)
      return { preview: `${refusal}\n${last.preview}`, hasSkipOption }
    },
  }
}

/**
 * Starts `holdfast up`, and waits until it is ready. Its first start compiles the workflows, which takes minutes on a
 * busy machine.
 */
async function startUp(command: Command, { dir, cleanup, signal }: HoldfastOptions): Promise<void> {
  const logFile = join(dir, 'up.log')
  const daemon = await startDaemon(command, { logFile })
  cleanup.add(() => daemon.stop({ graceMs: 60_000 }))
  let hasExited = false
  void daemon.exited.then(() => {
    hasExited = true
  })
  const isReady = async () => {
    const log = await readFile(logFile, 'utf8')
    if (hasExited) throw new Error(`holdfast up has exited:\n${log}`)
    return log.includes(' is up with ')
  }
  await until(isReady, { timeoutMs: 600_000, everyMs: 500, label: 'holdfast up', signal })
}

/** Writes the configuration and its keys, and initializes the repository. Returns the path of the file. */
async function writeConfig({ dir, source, target, standby }: HoldfastOptions): Promise<string> {
  await mkdir(dir)
  const connection = ({ address, port }: Cluster, user: string, database: string) =>
    `host=${address} port=${port} user=${user} dbname=${database}`
  const server = { connection: connection(target, 'restore', 'postgres') }
  const config = {
    temporal: { address: `127.0.0.1:${await freePort()}` },
    repositories: { hot: { type: 'folder', path: join(dir, 'repository') } },
    ...(await createKeys(dir)).keys,
    sources: {
      [SOURCE]: {
        driver: 'postgres-logical',
        connection: connection(source, 'backup', DATABASE),
        restore: { connection: 'user=restore' },
        rolePasswords: false,
        repository: 'hot',
        warmStandby: { server: 'standby', skipUnrestorable: standby.skipUnrestorable },
      },
    },
    servers: { [TARGET_SERVER]: server, standby: { ...server, roles: standby.roles } },
  }
  const file = join(dir, 'holdfast.yaml')
  await writeFile(file, stringify(config))
  return initRepositories(file)
}

/** A degraded run counts as finished, because the oracle decides whether its result is acceptable. */
const hasFinished = ({ exitCode }: RunResult) => exitCode === EXIT.ok || exitCode === EXIT.degraded

function parseResult<Result>(result: RunResult): Result {
  if (!hasFinished(result)) throw new Error(`holdfast exited with ${result.exitCode}: ${describeFailure(result)}`)
  return JSON.parse(result.stdout)
}

/** Returns the error that follows the progress lines, or else the whole output. */
function describeFailure({ stdout, stderr }: RunResult): string {
  const start = stderr.search(/^\{\s*"error"/m)
  if (start < 0) return stdout || stderr
  const { code, message, next } = JSON.parse(stderr.slice(start)).error
  return `${code}: ${message}${next ? `\nnext: ${next}` : ''}`
}
