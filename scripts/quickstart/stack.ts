/** Starts the servers of the quickstart in order, and stops them in reverse order even after a failure. */
import { chmod, mkdir, readdir, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import type { Client } from '@temporalio/client'
import { loadConfig } from '../../src/config/load.ts'
import type { Config } from '../../src/config/schema.ts'
import { destroyInstance } from '../../src/postgres/instance/isolated-instance.ts'
import type { Command } from '../../src/util/process/command.ts'
import { type Daemon, startDaemon } from '../../src/util/process/run.ts'
import { connectClient } from '../../src/util/network/temporal-connection.ts'
import { ifMissing } from '../../src/util/filesystem/missing-files.ts'
import { bundleWorkflows } from '../../workers/workflow-bundle.ts'
import type { OpenSample, SampleSource } from '../sources/sample.ts'
import { type DnsServer, startDns } from '../toolbox/dns.ts'
import { findProgram } from '../toolbox/find.ts'
import { createPair, type Pair } from '../toolbox/pair.ts'
import { createStanza, writePgbackrestConfig } from '../toolbox/pgbackrest.ts'
import { type PostgresVersion, createAccessibleTempDir } from '../toolbox/postgres.ts'
import { type S3Server, startS3 } from '../toolbox/s3.ts'
import { startTemporal, type TemporalServer } from '../toolbox/temporal.ts'
import { type AdjustableConfig, renderQuickstartConfig } from './config-text.ts'
import { DATABASE, FAILOVER_USER, STANZA, TTL_SECONDS, ZONE } from './names.ts'
import { initRepositories } from '../toolbox/repositories.ts'
import { createKeys } from '../installation.ts'

export interface Stack {
  dir: string
  configFile: string
  config: Config
  client: Client
  temporal: TemporalServer
  s3: S3Server
  dns: DnsServer
  pair: Pair
  samples: Record<string, SampleSource>
  /** Stops all servers in reverse start order. Idempotent, and safe to call at any time. */
  stop(): Promise<void>
  /**
   * Resolves with the exit code when the worker exits. Use it in `Promise.race` with a workflow result, which cannot
   * arrive without a worker.
   */
  workerEnded: Promise<number | null>
  /**
   * Registers a cleanup action for a resource that a quickstart step started. The action runs before the servers stop.
   */
  onStop(resource: () => Promise<void>): void
}

export type LogLine = (line: string) => void

/**
 * Creates a stack of cleanup actions. `end` runs them once in reverse order, including actions that are added while it
 * runs. Failures are logged to stderr.
 */
export function createCleanup() {
  const actions: (() => Promise<void>)[] = []
  let ending: Promise<void> | undefined
  return {
    add: (resource: () => Promise<void>) => void actions.push(resource),
    end: () => {
      ending ??= (async () => {
        while (actions.length > 0)
          await actions
            .pop()?.()
            .catch((error: Error) => process.stderr.write(`cleanup failed: ${error.message}\n`))
      })()
      return ending
    },
  }
}
export type Cleanup = ReturnType<typeof createCleanup>

export interface StackOptions {
  /** PostgreSQL version. Defaults to the system's. */
  version?: PostgresVersion | undefined
  /**
   * Directory for all data and logs. Defaults to a temporary directory. The cleanup removes it even if the caller
   * supplied it.
   */
  dir?: string
  /** If true, commits wait for the standby. */
  synchronous?: boolean
  /** Sample sources to start in addition to the PostgreSQL sites. */
  samples?: readonly (readonly [name: string, open: () => Promise<OpenSample>])[]
  /** Whether to start a Holdfast worker. Defaults to true. If false, `workerEnded` never settles. */
  hasWorker?: boolean
  /** postgresql.conf settings for both sites, in addition to the defaults. */
  settings?: Record<string, string>
  /** pgBackRest options for both sites, in addition to the defaults. */
  pgbackrestSettings?: Record<string, string>
  /** Callback that modifies the generated configuration before it is written to holdfast.yaml. */
  adjust?: (config: AdjustableConfig) => void
}

export async function startStack(
  say: LogLine,
  cleanup: Cleanup,
  signal: AbortSignal,
  options: StackOptions = {},
): Promise<Stack> {
  const dir = options.dir ?? (await createAccessibleTempDir('holdfast-quickstart-'))
  cleanup.add(() => rm(dir, { recursive: true, force: true, maxRetries: 5 }))
  cleanup.add(() => destroyRehearsals(join(dir, 'scratch')))
  // Keep all temporary directories inside `dir`, so that leftovers can be found in one place.
  process.env['TMPDIR'] = join(dir, 'tmp')
  await mkdir(process.env['TMPDIR'])
  await chmod(process.env['TMPDIR'], 0o1777)
  const begin = async <T extends { stop(): Promise<void> } | { destroy(): Promise<void> }>(
    resource: string,
    start: () => Promise<T>,
  ): Promise<T> => {
    signal.throwIfAborted()
    say(`starting ${resource}`)
    const started = await start()
    cleanup.add(() => ('stop' in started ? started.stop() : started.destroy()))
    return started
  }
  const s3 = await begin('the S3 server', () => startS3({ dir: join(dir, 's3') }))
  await s3.createBucket('backups')
  const dns = await begin('the name server', () =>
    startDns({ zone: ZONE, records: [{ name: 'db', type: 'A', ttl: TTL_SECONDS, value: '127.0.0.2' }] }),
  )
  const pair = await begin('a primary and its standby', () =>
    createPair({
      ...(options.version && { version: options.version }),
      dir: join(dir, 'pair'),
      dbname: DATABASE,
      synchronous: options.synchronous,
      settings: {
        fsync: 'on',
        shared_buffers: '128MB',
        max_wal_size: '1GB',
        max_connections: '100',
        archive_mode: 'on',
        archive_timeout: '60',
        archive_command: `${findProgram('pgbackrest')} --config=$PWD/../backrest/pgbackrest.conf --stanza=${STANZA} archive-push %p`,
        restore_command: `${findProgram('pgbackrest')} --config=$PWD/../backrest/pgbackrest.conf --stanza=${STANZA} archive-get %f "%p"`,
        ...options.settings,
      },
    }),
  )
  await pair.primary.query(`create role ${FAILOVER_USER} login superuser`)
  for (const site of [pair.primary, pair.standby]) {
    await writePgbackrestConfig({
      dir: join(site.dir, 'backrest'),
      stanza: STANZA,
      pg: { path: site.config.dataDir, port: pair.port, socketDir: join(site.dir, 'socket') },
      repo: {
        type: 's3',
        bucket: 'backups',
        endpoint: s3.endpoint,
        caFile: s3.caFile,
        accessKeyId: s3.accessKeyId,
        secretAccessKey: s3.secretAccessKey,
        path: '/pgbackrest',
      },
      cipherPass: 'a passphrase of the quickstart',
      settings: { 'process-max': '2', 'compress-type': 'zst', ...options.pgbackrestSettings },
    })
  }
  const samples: Record<string, SampleSource> = {}
  for (const [name, open] of options.samples ?? []) {
    const sampleDir = join(dir, 'sources', name)
    await mkdir(sampleDir, { recursive: true, mode: 0o755 })
    const sample = await begin(`the ${name} sample source`, async () => {
      const opened = await (await open())(sampleDir)
      return { ...opened, stop: () => opened.close() }
    })
    samples[name] = sample
  }
  const temporal = await begin('Temporal and its UI', () =>
    startTemporal({ ui: true, dbFile: join(dir, 'temporal.db') }),
  )
  // A new SeaweedFS delays its first write by about ten seconds, so everything that needs no bucket comes first.
  const hasWorker = options.hasWorker ?? true
  const env = Object.assign({}, ...Object.values(samples).map((sample) => sample.env)) as Record<string, string>
  if (hasWorker) env['HOLDFAST_WORKFLOW_BUNDLE'] = await prepareWorkflowBundle(dir, signal)
  say('creating the pgBackRest stanza')
  await createStanza(join(pair.primary.dir, 'backrest', 'pgbackrest.conf'), STANZA)
  // The archiver has failed until now, and would wait for a minute before it retries.
  await pair.primary.query('select pg_reload_conf()')
  const configFile = await writeConfig(dir, { s3, dns, pair, temporal, samples }, options.adjust)
  const config = await loadConfig(configFile)
  const client = await connectClient({ address: temporal.address, namespace: temporal.namespace })
  const startWorker = () => startWorkerProcess(dir, configFile, { env, roles: `${PAIR_ROLES},host:here` })
  const worker = hasWorker ? await begin('a worker', startWorker) : undefined
  const parts = { dir, configFile, config, client, temporal, s3, dns, pair, samples }
  return { ...parts, stop: cleanup.end, onStop: cleanup.add, workerEnded: worker?.exited ?? new Promise(() => {}) }
}

/** Returns the path of a workflow bundle. Builds it in `dir`, unless a test run has one already. */
export async function prepareWorkflowBundle(dir: string, signal: AbortSignal): Promise<string> {
  const shared = process.env['HOLDFAST_WORKFLOW_BUNDLE']
  if (shared) return shared
  const file = join(dir, 'workflows.js')
  await writeFile(file, await bundleWorkflows(signal))
  return file
}

/** Removes the servers of an interrupted rehearsal, which outlive the worker. */
async function destroyRehearsals(scratchDir: string): Promise<void> {
  const names = await readdir(scratchDir).catch(ifMissing([]))
  for (const name of names) if (name.startsWith('rehearsal-')) await destroyInstance(join(scratchDir, name))
}

type ConfigParts = Pick<Stack, 's3' | 'dns' | 'pair' | 'temporal' | 'samples'>

async function writeConfig(dir: string, parts: ConfigParts, adjust: StackOptions['adjust']): Promise<string> {
  const keys = join(dir, 'keys')
  await mkdir(keys, { mode: 0o700 })
  const secret = async (name: string, value: string) => {
    await writeFile(join(keys, name), value, { mode: 0o600 })
    return join(keys, name)
  }
  const files = {
    accessKeyFile: await secret('s3-access-key', parts.s3.accessKeyId),
    secretKeyFile: await secret('s3-secret-key', parts.s3.secretAccessKey),
    tsigFile: await secret('tsig', parts.dns.key.secret),
    connectionFile: await secret('connection', parts.pair.primary.connection()),
  }
  const text = renderQuickstartConfig({ dir, keys: (await createKeys(keys)).keys, ...parts, ...files }, adjust)
  const scratch = join(dir, 'scratch')
  await mkdir(scratch)
  await chmod(scratch, 0o755)
  const file = join(dir, 'holdfast.yaml')
  await writeFile(file, text)
  return initRepositories(file)
}

const PAIR_ROLES = 'control,data,host:east,host:west'

export function startWorkerProcess(
  dir: string,
  configFile: string,
  {
    roles = PAIR_ROLES,
    env = {},
    wrapper = [],
  }: { roles?: string; env?: Record<string, string>; wrapper?: string[] | undefined } = {},
): Promise<Daemon> {
  const worker = holdfastCommand(['worker', '--config', configFile, '--roles', roles], env)
  const [program = '', ...args] = [...wrapper, worker.program, ...worker.args]
  return startDaemon({ ...worker, program, args }, { logFile: join(dir, 'worker.log') })
}

/** Builds the command that runs this checkout's `holdfast` CLI with the given arguments. */
export function holdfastCommand(args: string[], env: Record<string, string> = {}): Command {
  const entry = fileURLToPath(new URL('../../workers/holdfast.ts', import.meta.url))
  return { program: process.execPath, args: [entry, ...args], env }
}
