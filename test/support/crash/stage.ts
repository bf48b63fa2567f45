/**
 * The environment for crash runs: the quickstart's servers and isolated lanes. Each lane has its own Temporal
 * namespace, configuration and temporary directory, so lanes can run concurrently.
 */
import { chmod, mkdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import type { Client, WorkflowHandle } from '@temporalio/client'
import { parse, stringify } from 'yaml'
import { createCleanup, prepareWorkflowBundle, type Stack, startStack } from '../../../scripts/quickstart/stack.ts'
import { createAccessibleTempDir } from '../../../scripts/toolbox/postgres.ts'
import { loadConfig } from '../../../src/config/load.ts'
import type { Config } from '../../../src/config/schema.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { connectClient } from '../../../src/util/network/temporal-connection.ts'
import { registerSearchAttributes } from '../../../src/temporal/search-attributes.ts'
import { openServices } from '../../../workers/services.ts'
import { type CrashResult, runWithCrash, type SecondKill } from './harness.ts'
import { simulateOperator } from './operator.ts'
import type { CrashTime } from './plan.ts'
import { markedProcesses } from './checks/processes.ts'
import { initRepositories } from '../../../scripts/toolbox/repositories.ts'
import { listScratchDir } from '../scratch-dir.ts'

export interface CrashStage {
  stack: Stack
  /**
   * Creates a lane: an isolated Temporal namespace and configuration. `change` modifies the lane's copy of the
   * quickstart configuration.
   */
  openLane(name: string, change: (settings: Settings) => void, env?: Record<string, string>): Promise<Lane>
  /** Registers a cleanup function that runs before the servers stop. */
  onClose(action: () => Promise<void>): void
  close(): Promise<void>
}

// biome-ignore lint/suspicious/noExplicitAny: parsed YAML, which is validated when the configuration is loaded
export type Settings = Record<string, any>

export interface Lane {
  name: string
  config: Config
  client: Client
  services: ReturnType<typeof openServices>
  /** The directory in which restores and verifications create their temporary instances. */
  scratchDir: string
  /** Rewrites holdfast.yaml for workers that start later. The `config` property is not updated. */
  reconfigure(change: (settings: Settings) => void): Promise<void>
  crash(round: Round): Promise<RoundResult>
  /** Runs a workflow without a crash, to prepare a scenario or to record which activities the workflow executes. */
  runWithoutCrash(start: StartWorkflow): Promise<RoundResult>
}

export type StartWorkflow = () => Promise<WorkflowHandle>
export interface Round {
  activity: string
  when: CrashTime
  secondKill?: SecondKill | undefined
  start: StartWorkflow
}

export interface RoundResult {
  handle: WorkflowHandle
  outcome: CrashResult['outcome']
  late?: CrashResult['late']
  outageMs: CrashResult['outageMs']
  /** The reasons that the run waited for an operator, who then retried the step or aborted. */
  operatorWaits: string[]
  /** Processes, temporary files and open runs that remain after all workers have exited. */
  leftovers: string[]
}

const WORKER = fileURLToPath(new URL('../../../workers/holdfast.ts', import.meta.url))
const ROLES = 'control,data,host:east,host:west,host:here'

export async function openCrashStage(
  say: (line: string) => void = () => {},
  signal = new AbortController().signal,
): Promise<CrashStage> {
  const cleanup = createCleanup()
  try {
    // Outside the stack's directory, because socket paths are limited to 107 bytes.
    const scratch = await createAccessibleTempDir('hfc-')
    cleanup.add(() => rm(scratch, { recursive: true, force: true }))
    // Each lane starts its own workers.
    const stack = await startStack(say, cleanup, signal, { hasWorker: false })
    const bundle = await prepareWorkflowBundle(stack.dir, signal)
    return {
      stack,
      openLane: (name, change, env = {}) => openLane({ stack, scratch, bundle, cleanup, signal, name, change, env }),
      onClose: cleanup.add,
      close: cleanup.end,
    }
  } catch (error) {
    await cleanup.end()
    throw error
  }
}

interface LaneOptions {
  stack: Stack
  scratch: string
  bundle: string
  cleanup: ReturnType<typeof createCleanup>
  signal: AbortSignal
  name: string
  change(settings: Settings): void
  /** Environment variables for the workers, with the secrets that the configured sources refer to. */
  env: Record<string, string>
}

async function openLane({ stack, scratch, bundle, cleanup, signal, name, change, env }: LaneOptions): Promise<Lane> {
  // Directory names are abbreviated, because the paths of the Unix sockets inside them are limited to 107 bytes.
  const dir = join(stack.dir, `lane-${name.slice(0, 4)}`)
  const [tmp, scratchDir] = [join(dir, 'tmp'), join(scratch, name.slice(0, 4))]
  for (const folder of [dir, tmp, scratchDir]) {
    await mkdir(folder)
    await chmod(folder, folder === tmp ? 0o1777 : 0o755)
  }
  const client = await openNamespace(stack, name)
  cleanup.add(() => client.connection.close())
  const settings = parse(await readFile(stack.configFile, 'utf8')) as Settings
  settings['temporal'].namespace = name
  change(settings)
  for (const source of Object.values(settings['sources'] as Record<string, Settings>)) source['scratchDir'] = scratchDir
  const configFile = join(dir, 'holdfast.yaml')
  const reconfigure = async (modify: (settings: Settings) => void) => {
    modify(settings)
    await writeFile(configFile, stringify(settings))
  }
  await reconfigure(() => {})
  const config = await loadConfig(await initRepositories(configFile))
  const services = openServices(config)
  cleanup.add(() => services.close())
  const worker = {
    workerEntry: WORKER,
    workerArgs: ['worker', '--config', configFile, '--roles', ROLES],
    env: { ...env, HOLDFAST_WORKFLOW_BUNDLE: bundle, TMPDIR: tmp },
  }
  const crash = async ({ activity, when, secondKill, start }: Round): Promise<RoundResult> => {
    const operatorWaits: string[] = []
    const ran = await runWithCrash({
      ...worker,
      activity,
      when,
      secondKill,
      signal,
      timeoutMs: 420_000,
      startWorkflow: start,
      alongside: (run) => simulateOperator(run, operatorWaits),
      beforeStop: () => awaitNoOpenRuns(client),
    }).catch(async (error: unknown) => {
      await terminateAllRuns(client)
      throw error
    })
    const { mark, outcome, handle, late, outageMs } = ran
    const files = (await listScratchDir(tmp)).map((entry) => `file ${entry} in the temporary folder`)
    return {
      handle,
      outcome,
      late,
      outageMs,
      operatorWaits,
      leftovers: [...(await openRuns(client)), ...files, ...(await markedProcesses(mark, scratchDir))],
    }
  }
  return {
    name,
    config,
    client,
    services,
    scratchDir,
    reconfigure,
    crash,
    runWithoutCrash: (start) => crash({ activity: 'none', when: 'never', start }),
  }
}

async function openNamespace({ temporal }: Stack, namespace: string): Promise<Client> {
  const client = await connectClient({ address: temporal.address, namespace })
  await client.workflowService.registerNamespace({
    namespace,
    workflowExecutionRetentionPeriod: { seconds: 86_400 } as never,
  })
  await until(
    () =>
      registerSearchAttributes(client).then(
        () => true,
        () => false,
      ),
    { timeoutMs: 60_000, everyMs: 200, label: `the namespace ${namespace}` },
  )
  return client
}

/**
 * Waits up to a minute for all workflows to end. Call it while a worker is running, because released lock workflows
 * need one to complete.
 */
async function awaitNoOpenRuns(client: Client): Promise<void> {
  await until(async () => (await openRuns(client)).length === 0, {
    timeoutMs: 60_000,
    everyMs: 300,
    label: 'all runs to end',
  }).catch(() => {})
}

/** Terminates all workflows after a failed round, so that no run or lock affects the next round. */
async function terminateAllRuns(client: Client): Promise<void> {
  for await (const { workflowId } of client.workflow.list({ query: 'ExecutionStatus = "Running"' })) {
    await client.workflow
      .getHandle(workflowId)
      .terminate('its crash round failed')
      .catch(() => {})
  }
}

async function openRuns(client: Client): Promise<string[]> {
  const open: string[] = []
  for await (const { type, workflowId } of client.workflow.list({ query: 'ExecutionStatus = "Running"' }))
    if (!['watchGroups', 'expectedRecords', 'livenessProbe', 'storedValue'].includes(type))
      open.push(`open run ${type} ${workflowId}`)
  return open
}
