/** Installs Holdfast on a Temporal cluster as docs/cluster.md says, with the rights of a writer. */
import assert from 'node:assert/strict'
import { once } from 'node:events'
import { mkdir, readFile, writeFile } from 'node:fs/promises'
import { createServer } from 'node:http'
import { join } from 'node:path'
import { parse, stringify } from 'yaml'
import { registerSearchAttributes } from '../../src/temporal/search-attributes.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { type Daemon, run, startDaemon } from '../../src/util/process/run.ts'
import { type Cleanup, holdfastCommand, prepareWorkflowBundle } from '../quickstart/stack.ts'
import { startDenyingProxy } from '../toolbox/denying-proxy.ts'
import { freePort } from '../toolbox/ports.ts'
import { createCluster } from '../toolbox/postgres.ts'
import { NAMESPACE, type TemporalCluster } from './temporal-cluster.ts'

export const DATABASE = 'shop'
export const PROCESSES = ['control', 'data-1', 'data-2', 'serve'] as const
export type HoldfastProcess = (typeof PROCESSES)[number]
export type ClusterInstallation = Awaited<ReturnType<typeof install>>

const ANY_EXIT = Array.from({ length: 256 }, (_, code) => code)

interface InstallOptions {
  temporal: TemporalCluster
  dir: string
  cleanup: Cleanup
  signal: AbortSignal
  say(line: string): void
}

/** Creates a server with one database and streaming, and starts a control worker, two data workers and the page. */
export async function install({ temporal, dir, cleanup, signal, say }: InstallOptions) {
  const { server: serverCertificate, client: clientCertificate } = temporal.certificates
  const proxy = await startDenyingProxy(temporal.address, temporal.certificates)
  cleanup.add(proxy.stop)
  const server = await createCluster({ dbname: DATABASE, settings: { max_slot_wal_keep_size: '1GB' } })
  cleanup.add(() => server.destroy())
  await server.query('create table orders (id bigint primary key)', DATABASE)

  const file = join(dir, 'holdfast.yaml')
  const env = {
    HOLDFAST_CONFIG: file,
    HOLDFAST_WORKFLOW_BUNDLE: await prepareWorkflowBundle(dir, signal),
    TEMPORAL_TLS_CLIENT_CERT_PATH: clientCertificate.certFile,
    TEMPORAL_TLS_CLIENT_KEY_PATH: clientCertificate.keyFile,
  }
  const trusting = { ...env, TEMPORAL_TLS_SERVER_CA_CERT_PATH: serverCertificate.caFile }
  const tryCommand = (args: string[], variables: Record<string, string> = trusting) =>
    run(holdfastCommand(args, variables), { accept: ANY_EXIT, timeoutMs: 900_000, signal })
  const holdfast = async (...args: string[]) => {
    const { exitCode, stdout, stderr } = await tryCommand(args)
    assert.equal(exitCode, 0, `holdfast ${args.join(' ')} exited with ${exitCode}:\n${stdout}${stderr}`)
    return stdout
  }

  await holdfast('init', '--continuous', '--connection', `postgres://${server.user}@127.0.0.1:${server.port}/`)
  const config = parse(await readFile(file, 'utf8'))
  config.temporal = { address: `localhost:${proxy.port}`, namespace: NAMESPACE }
  config.notifications = { channels: { operators: { type: 'webhook', url: await startWebhook(cleanup) } } }
  await writeFile(file, stringify(config))

  assert.match((await tryCommand(['apply'], env)).stderr, /TEMPORAL_TLS_SERVER_CA_CERT_PATH/)
  assert.match((await tryCommand(['apply'])).stderr, /temporal operator search-attribute create/)
  await registerSearchAttributes(temporal.client)
  await until(async () => (await tryCommand(['apply'])).exitCode === 0, {
    timeoutMs: 120_000,
    everyMs: 2_000,
    label: 'apply',
  })
  say('apply named the missing authority and the missing search attributes, and then created the schedules')

  const port = await freePort()
  const running = new Map<HoldfastProcess, Daemon>()
  const start = async (name: HoldfastProcess) => {
    // Workers that share a scratch folder would have one name.
    const TMPDIR = join(dir, name)
    await mkdir(TMPDIR, { recursive: true, mode: 0o755 })
    const args = name === 'serve' ? ['serve', '--port', String(port)] : ['worker', '--roles', name.replace(/-\d$/, '')]
    running.set(
      name,
      await startDaemon(holdfastCommand(args, { ...trusting, TMPDIR }), { logFile: join(dir, `${name}.log`) }),
    )
  }
  const kill = async (name: HoldfastProcess) => {
    const daemon = running.get(name)
    running.delete(name)
    if (daemon) process.kill(daemon.pid, 'SIGKILL')
    await daemon?.exited
  }
  cleanup.add(async () => void (await Promise.all([...running.values()].map((daemon) => daemon.stop()))))
  for (const name of PROCESSES) await start(name)

  const getPid = (name: HoldfastProcess) => running.get(name)?.pid
  return { server, holdfast, tryCommand, start, kill, getPid, metricsUrl: `http://127.0.0.1:${port}/metrics` }
}

/** Starts a notification channel that accepts every message. Returns its URL. */
async function startWebhook(cleanup: Cleanup): Promise<string> {
  const server = createServer((request, response) => request.resume().on('end', () => response.end()))
  const port = await freePort()
  await once(server.listen(port, '127.0.0.1'), 'listening')
  cleanup.add(async () => void server.close().closeAllConnections())
  return `http://127.0.0.1:${port}/`
}
