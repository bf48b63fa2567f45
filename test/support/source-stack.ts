/** Starts Temporal, a folder repository and a worker with all roles, for sample sources of any kind. */
import { existsSync } from 'node:fs'
import { mkdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { Client } from '@temporalio/client'
import { createCleanup, startWorkerProcess } from '../../scripts/quickstart/stack.ts'
import type { OpenSample, SampleSource } from '../../scripts/sources/sample.ts'
import type { WorkflowRunner } from '../../scripts/sources/restore-scenario.ts'
import { createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import { startTemporal } from '../../scripts/toolbox/temporal.ts'
import { connectClient } from '../../src/util/network/temporal-connection.ts'
import { registerSearchAttributes } from '../../src/temporal/search-attributes.ts'
import { type KeySections, createKeys, writeInstallation } from '../../scripts/installation.ts'

export interface SourceStack {
  configFile: string
  client: Client
  samples: Record<string, SampleSource>
  run: WorkflowRunner
  workerPid: number
  /** Resolves when the worker has exited. */
  workerEnded: Promise<unknown>
  close(): Promise<void>
}

export interface StackOptions {
  /**
   * A directory for the repository and the keys. A later stack reuses them, which simulates a recovery after a total
   * loss.
   */
  home?: string
  /** As in holdfast.yaml. */
  sets?: object
  /** More repositories, as in holdfast.yaml. */
  repositories?: object
  /** Other sections of holdfast.yaml. */
  sections?: object
  /** A command that starts the worker, such as `setpriv` with its options. */
  wrapper?: string[]
  /** The roles of the worker. Defaults to all roles. */
  roles?: string
}

/** Opens each sample, and starts a worker that serves all of their sources. */
export async function openSourceStack(
  openers: Record<string, OpenSample>,
  options: StackOptions = {},
): Promise<SourceStack> {
  const cleanup = createCleanup()
  try {
    const dir = await createAccessibleTempDir('hfs-')
    cleanup.add(() => rm(dir, { recursive: true, force: true }))
    const samples: Record<string, SampleSource> = {}
    // Sequential, because a dozen servers starting at once on two cores exceed their clients' timeouts.
    for (const [name, open] of Object.entries(openers)) {
      const own = join(dir, name)
      await mkdir(own, { mode: 0o755 })
      const sample = await open(own)
      cleanup.add(() => sample.close())
      samples[name] = sample
    }
    const temporal = await startTemporal()
    cleanup.add(() => temporal.stop())
    const kept = await ensurePersistentState(options.home ?? dir)
    const configFile = await writeConfig({
      dir,
      kept,
      address: temporal.address,
      samples,
      sets: options.sets ?? {},
      more: options.repositories ?? {},
      sections: options.sections,
    })
    const client = await connectClient({ address: temporal.address, namespace: 'default' })
    cleanup.add(() => client.connection.close())
    await registerSearchAttributes(client)
    const env = Object.assign({}, ...Object.values(samples).map((sample) => sample.env)) as Record<string, string>
    const worker = await startWorkerProcess(dir, configFile, {
      roles: options.roles ?? 'control,data,host:here',
      env,
      wrapper: options.wrapper,
    })
    cleanup.add(() => worker.stop())
    return {
      configFile,
      client,
      samples,
      run: runOn(client),
      workerPid: worker.pid,
      workerEnded: worker.exited,
      close: cleanup.end,
    }
  } catch (error) {
    await cleanup.end()
    throw error
  }
}

let runs = 0
const runOn =
  (client: Client): WorkflowRunner =>
  (type, input) =>
    client.workflow.execute(type, {
      taskQueue: 'holdfast',
      workflowId: `${type}-${++runs}`,
      args: [input],
    }) as Promise<never>

type PersistentState = KeySections & { hot: string }

/** Returns the repository path and the key settings in `home`, creating them on first use. */
async function ensurePersistentState(home: string): Promise<PersistentState> {
  const file = join(home, 'kept.json')
  if (existsSync(file)) return JSON.parse(await readFile(file, 'utf8')) as PersistentState
  const [keys, hot] = [join(home, 'keys'), join(home, 'hot')]
  for (const folder of [keys, hot]) await mkdir(folder, { mode: 0o755 })
  const kept: PersistentState = { hot, ...(await createKeys(keys)).keys }
  await writeFile(file, JSON.stringify(kept))
  return kept
}

interface ConfigParts {
  dir: string
  kept: PersistentState
  address: string
  samples: Record<string, SampleSource>
  sets: object
  more: object
  sections?: object
}

async function writeConfig({ dir, kept, address, samples, sets, more, sections }: ConfigParts): Promise<string> {
  const { hot, ...keys } = kept
  const scratchDir = join(dir, 'scratch')
  await mkdir(scratchDir, { mode: 0o755 })
  // The tests start every backup themselves.
  const common = { repository: 'hot', scratchDir, freshness: 'off' }
  const sources = Object.entries(samples).map(([name, { driver, config }]) => [name, { driver, ...common, ...config }])
  const config = {
    temporal: { address },
    repositories: { hot: { type: 'folder', path: hot }, ...more },
    sources: Object.fromEntries(sources),
    sets,
    access: { importDirs: [dir], restoreDirs: [dir] },
    ...sections,
  }
  return writeInstallation(dir, config, keys)
}
