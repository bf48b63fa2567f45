/** Runs Temporal's four services as separate processes, with their state in PostgreSQL and with client certificates. */
import { cp, mkdir, mkdtemp, readFile, rename, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { Client } from '@temporalio/client'
import { until } from '../../src/util/concurrency/wait.ts'
import { pathExists } from '../../src/util/filesystem/missing-files.ts'
import { openConnection } from '../../src/util/network/temporal-connection.ts'
import { cacheDir } from '../../src/util/process/command.ts'
import { type Daemon, run, startDaemon } from '../../src/util/process/run.ts'
import type { Cleanup } from '../quickstart/stack.ts'
import { createCertificate, createClientCertificate } from '../toolbox/certificate.ts'
import { findProgram } from '../toolbox/find.ts'
import { freePort } from '../toolbox/ports.ts'
import { type Cluster, createCluster } from '../toolbox/postgres.ts'

/** Later patch releases need a newer Go than 1.26.8. */
export const TEMPORAL_VERSION = 'v1.31.0'
export const NAMESPACE = 'holdfast'
export const SERVICES = ['history', 'matching', 'frontend', 'worker'] as const
export type TemporalService = (typeof SERVICES)[number]
export type TemporalCluster = Awaited<ReturnType<typeof startTemporalCluster>>

const DATABASES = ['temporal', 'visibility']
const RETENTION_SECONDS = 30 * 86_400

/** Builds the server and its schema tool with Go, once. Returns the folder that has them and the schemas. */
export async function buildTemporal(say: (line: string) => void, signal: AbortSignal): Promise<string> {
  const target = join(cacheDir(), `temporal-server-${TEMPORAL_VERSION}`)
  if (await pathExists(target)) return target
  say(`building Temporal ${TEMPORAL_VERSION} with Go, which takes several minutes`)
  await mkdir(cacheDir(), { recursive: true })
  const work = await mkdtemp(`${target}-build-`)
  const env = { GOPATH: join(work, 'path'), GOCACHE: join(work, 'cache'), GOFLAGS: '-modcacherw', CGO_ENABLED: '0' }
  const go = (cwd: string, ...args: string[]) => run({ program: findProgram('go'), args, env, cwd }, { signal })
  try {
    const { stdout } = await go(work, 'mod', 'download', '-json', `go.temporal.io/server@${TEMPORAL_VERSION}`)
    const source: string = JSON.parse(stdout).Dir
    const output = join(work, 'output')
    // Without optimization, the build takes half as long.
    const flags = ['-tags', 'disable_grpc_modules', '-gcflags=all=-N -l -dwarf=false', '-ldflags=-s -w']
    await go(source, 'build', ...flags, '-o', `${output}/`, './cmd/server', './cmd/tools/sql')
    await cp(join(source, 'schema/postgresql/v12'), join(output, 'schema'), { recursive: true })
    await rename(output, target)
    return target
  } finally {
    await rm(work, { recursive: true, force: true })
  }
}

/** Starts the cluster in `dir`, and creates the namespace. `client` has the rights of an administrator. */
export async function startTemporalCluster(programs: string, dir: string, cleanup: Cleanup) {
  const database = await createCluster({ settings: { max_connections: '200', synchronous_commit: 'on' } })
  cleanup.add(() => database.destroy())
  await createSchemas(programs, database)
  const server = await createCertificate(dir)
  const certificates = { server, client: await createClientCertificate(dir) }

  // Each process has the same configuration, apart from the port of its metrics.
  const ports: Record<string, { grpcPort: number; membershipPort: number }> = {}
  for (const name of [...SERVICES, 'internal-frontend'])
    ports[name] = { grpcPort: await freePort(), membershipPort: await freePort() }
  const address = `127.0.0.1:${ports['frontend']?.grpcPort}`
  const metrics = new Map<TemporalService, string>()
  for (const name of SERVICES) {
    metrics.set(name, `127.0.0.1:${await freePort()}`)
    const settings = describeCluster({ database, server, ports, address, metricsAddress: metrics.get(name) })
    await writeFile(join(dir, `${name}.yaml`), JSON.stringify(settings))
  }

  const running = new Map<TemporalService, Daemon>()
  const start = async (name: TemporalService) => {
    // With the internal frontend, Temporal's own worker needs no client certificate.
    const services = [name, ...(name === 'frontend' ? ['internal-frontend'] : [])].map((one) => `--service=${one}`)
    const args = ['--config-file', join(dir, `${name}.yaml`), '--allow-no-auth', 'start', ...services]
    const logFile = join(dir, `${name}.log`)
    running.set(name, await startDaemon({ program: join(programs, 'server'), args }, { logFile }))
  }
  const kill = async (name: TemporalService) => {
    const daemon = running.get(name)
    running.delete(name)
    if (daemon) process.kill(daemon.pid, 'SIGKILL')
    await daemon?.exited
  }
  cleanup.add(async () => void (await Promise.all(SERVICES.map(kill))))
  for (const name of SERVICES) {
    await start(name)
    // Services that start at the same moment can each form a cluster of their own.
    const hasJoined = async () =>
      (await database.query('select from cluster_membership', 'temporal')).length >= running.size
    await until(hasJoined, { timeoutMs: 120_000, everyMs: 200, label: `the ${name} service` })
  }

  const tls = {
    serverRootCACertificate: await readFile(server.caFile),
    clientCertPair: {
      crt: await readFile(certificates.client.certFile),
      key: await readFile(certificates.client.keyFile),
    },
    serverNameOverride: 'localhost',
  }
  const connect = () => openConnection({ address, tls }).catch(() => undefined)
  const connection = await until(connect, { timeoutMs: 120_000, everyMs: 500, label: 'the frontend' })
  cleanup.add(() => connection.close())
  const client = new Client({ connection, namespace: NAMESPACE })
  await createNamespace(client)

  /** Returns the frontend's counter `action` for the namespace, by operation. It is close to what Temporal Cloud bills. */
  async function countActions(): Promise<Map<string, number>> {
    const counts = new Map<string, number>()
    const text = await (await fetch(`http://${metrics.get('frontend')}/metrics`)).text()
    for (const [, labels = '', value] of text.matchAll(/^action\{(.*)\} (\S+)$/gm)) {
      if (!labels.includes(`namespace="${NAMESPACE}"`)) continue
      const name = /action_type="([^"]+)"/.exec(labels)?.[1] ?? /operation="([^"]+)"/.exec(labels)?.[1] ?? 'other'
      counts.set(name, (counts.get(name) ?? 0) + Number(value))
    }
    return counts
  }
  return { address, certificates, database, client, start, kill, countActions }
}

async function createSchemas(programs: string, database: Cluster): Promise<void> {
  for (const name of DATABASES) {
    await database.query(`create database ${name}`)
    const login = ['--plugin', 'postgres12', '--ep', '127.0.0.1', '-p', String(database.port), '-u', database.user]
    const sql = (...args: string[]) => run({ program: join(programs, 'sql'), args: [...login, '--db', name, ...args] })
    await sql('setup-schema', '-v', '0.0')
    await sql('update-schema', '-d', join(programs, 'schema', name, 'versioned'))
  }
}

async function createNamespace({ workflowService }: Client): Promise<void> {
  const succeeds = (call: Promise<unknown>) => call.then(() => true).catch(() => false)
  const wait = { timeoutMs: 120_000, everyMs: 500, label: 'the namespace' }
  const retention = { seconds: RETENTION_SECONDS as never }
  await until(
    () =>
      succeeds(
        workflowService.registerNamespace({ namespace: NAMESPACE, workflowExecutionRetentionPeriod: retention }),
      ),
    wait,
  )
  await until(() => succeeds(workflowService.listWorkflowExecutions({ namespace: NAMESPACE })), wait)
}

interface ClusterParts {
  database: Cluster
  server: { caFile: string; certFile: string; keyFile: string }
  ports: Record<string, object>
  address: string
  metricsAddress?: string
}

/** Returns the configuration of one process. It has no dynamic configuration, so all limits are Temporal's defaults. */
function describeCluster({ database, server, ports, address, metricsAddress }: ClusterParts) {
  const { caFile, certFile, keyFile } = server
  const describeStore = (databaseName: string, maxConns: number) => ({
    sql: {
      pluginName: 'postgres12',
      databaseName,
      connectAddr: `127.0.0.1:${database.port}`,
      connectProtocol: 'tcp',
      user: database.user,
      maxConns,
      maxIdleConns: maxConns,
    },
  })
  return {
    log: { stdout: true, level: 'warn' },
    persistence: {
      defaultStore: 'main',
      visibilityStore: 'visibility',
      numHistoryShards: 16,
      datastores: { main: describeStore('temporal', 10), visibility: describeStore('visibility', 4) },
    },
    global: {
      membership: { maxJoinDuration: '30s', broadcastAddress: '127.0.0.1' },
      metrics: { prometheus: { timerType: 'histogram', listenAddress: metricsAddress } },
      tls: { frontend: { server: { certFile, keyFile, requireClientAuth: true, clientCaFiles: [caFile] } } },
    },
    services: Object.fromEntries(
      Object.entries(ports).map(([name, own]) => [name, { rpc: { ...own, bindOnLocalHost: true } }]),
    ),
    clusterMetadata: {
      failoverVersionIncrement: 10,
      masterClusterName: 'active',
      currentClusterName: 'active',
      clusterInformation: { active: { enabled: true, initialFailoverVersion: 1, rpcAddress: address } },
    },
  }
}
