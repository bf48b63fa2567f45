/** Real Patroni clusters with etcd on loopback addresses, and a Holdfast installation with a worker for each node. */
import { chmod, mkdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { DefaultLogger, Runtime } from '@temporalio/worker'
import { expect } from 'vitest'
import { stringify } from 'yaml'
import type { Cleanup } from '../../scripts/quickstart/stack.ts'
import { type Certificate, createCertificate } from '../../scripts/toolbox/certificate.ts'
import { findProgram } from '../../scripts/toolbox/find.ts'
import { ensurePatroni } from '../../scripts/toolbox/patroni.ts'
import { writePgbackrestConfig } from '../../scripts/toolbox/pgbackrest.ts'
import { freePort, freePortOn } from '../../scripts/toolbox/ports.ts'
import {
  createAccessibleTempDir,
  createPostgresDir,
  OS_USER,
  POSTGRES_BIN,
  queryOnce,
} from '../../scripts/toolbox/postgres.ts'
import { startServer } from '../../scripts/toolbox/server.ts'
import { startTemporal } from '../../scripts/toolbox/temporal.ts'
import { probeListener, until } from '../../src/util/concurrency/wait.ts'
import { loadConfig } from '../../src/config/load.ts'
import { connectClient } from '../../src/util/network/temporal-connection.ts'
import { callPatroni } from '../../src/postgres/patroni/api.ts'
import { stopProcessesIn } from '../../src/util/process/find-processes.ts'
import { run } from '../../src/util/process/run.ts'
import { registerSearchAttributes } from '../../src/temporal/search-attributes.ts'
import { parseRoles, startWorker } from '../../workers/worker.ts'
import { openServices } from '../../workers/services.ts'
import { writeInstallation } from '../../scripts/installation.ts'

Runtime.install({ logger: new DefaultLogger('ERROR'), telemetryOptions: { logging: { filter: 'ERROR', forward: {} } } })

export const STANZA = 'shop'
export const SLOT = 'other_site'
export const POLL = { timeout: 120_000, interval: 250 }

/** The folder, the ports and the certificate that all nodes of a test share. */
export type PatroniBed = Awaited<ReturnType<typeof createPatroniBed>>
export type TestNode = Awaited<ReturnType<typeof createNode>>

/** Node N listens on 127.0.67.N. */
const ADDRESSES = [1, 2, 3, 4].map((number) => `127.0.67.${number}`)

export async function createPatroniBed(cleanup: Cleanup) {
  // A short name, because socket paths are limited to 107 bytes.
  const dir = await createAccessibleTempDir('hfn-')
  cleanup.add(() => rm(dir, { recursive: true, force: true }))
  const certificate = await createCertificate(
    dir,
    ADDRESSES.map((address) => `IP:${address}`),
  )
  await chmod(certificate.keyFile, 0o644)
  const [port, apiPort] = [await freePortOn(ADDRESSES), await freePortOn(ADDRESSES)]
  const patroni = { port: apiPort, username: 'admin', password: 'rest-secret', tls: { caFile: certificate.caFile } }
  return { dir, cleanup, port, certificate, patroni, python: await ensurePatroni() }
}

/** Starts etcd and two nodes in synchronous mode. With `primary`, they form a standby cluster. */
export async function startCluster(
  bed: PatroniBed,
  name: 'east' | 'west',
  primary?: TestNode[],
): Promise<[TestNode, TestNode]> {
  const [client, peer] = [`http://127.0.0.1:${await freePort()}`, `http://127.0.0.1:${await freePort()}`]
  const urls = ['--listen-client-urls', client, '--advertise-client-urls', client, '--listen-peer-urls', peer]
  const etcd = await startServer({
    what: `etcd of ${name}`,
    command: { program: findProgram('etcd'), args: ['--data-dir', join(bed.dir, `${name}-etcd`), ...urls] },
    logFile: join(bed.dir, `${name}-etcd.log`),
    isReady: async () => (await probeListener('127.0.0.1', Number(new URL(client).port))) === 'yes',
    cleanUp: async () => {},
  })
  bed.cleanup.add(() => etcd.stop())

  const standby = primary && {
    host: primary.map(({ address }) => address).join(),
    port: bed.port,
    primary_slot_name: SLOT,
  }
  const first = await createNode(bed, name, 1, { etcd: new URL(client).host, standby })
  const second = await createNode(bed, name, 2, { etcd: new URL(client).host, standby })
  await first.supervise('start')
  await awaitAnswer(first, primary ? '/standby-leader' : '/primary')
  if (!primary) await first.pgbackrest('stanza-create')
  await second.supervise('start')
  await awaitAnswer(second, primary ? '/replica' : '/synchronous')
  return [first, second]
}

const awaitAnswer = (node: TestNode, path: string) =>
  until(() => node.answers(path), { timeoutMs: POLL.timeout, everyMs: POLL.interval, label: `${path} of ${node.host}` })

async function createNode(
  bed: PatroniBed,
  cluster: string,
  number: number,
  { etcd, standby }: { etcd: string; standby?: object },
) {
  const host = `${cluster}-${number}`
  const address = ADDRESSES[(cluster === 'east' ? -1 : 1) + number] as string
  const dir = await createPostgresDir(join(bed.dir, host), 0o755)
  const [dataDir, file, service] = [join(dir, 'data'), join(dir, 'patroni.yml'), join(dir, 'service.sh')]
  await writePgbackrestConfig({
    dir: join(dir, 'backrest'),
    stanza: STANZA,
    pg: { path: dataDir, port: bed.port, socketDir: dir },
    repo: { type: 'posix', path: join(bed.dir, 'repo') },
  })
  const pgbackrestConfig = join(dir, 'backrest', 'pgbackrest.conf')
  await writeFile(
    file,
    stringify(buildPatroniConfig(bed, { cluster, host, address, dir, etcd, standby, pgbackrestConfig })),
  )
  await writeFile(service, buildServiceScript(dir, bed.python), { mode: 0o755 })
  const supervise = (verb: string) => run({ program: service, args: [verb] })
  bed.cleanup.add(async () => {
    await supervise('kill')
    await stopProcessesIn(dataDir)
  })

  const api = { host, address, patroni: bed.patroni }
  const supervisor = Object.fromEntries(['start', 'stop', 'mask', 'unmask'].map((verb) => [verb, [service, verb]]))
  const ctl = [
    'env',
    `PYTHONPATH=${bed.python}`,
    '/usr/bin/python3',
    '-S',
    join(bed.python, 'bin/patronictl'),
    '-c',
    file,
  ]
  return {
    host,
    address,
    dataDir,
    api,
    ctl,
    supervise,
    /** The node's entry in holdfast.yaml. */
    config: { host, address, port: bed.port, dataDir, pgbackrestConfig },
    supervisor,
    answers: (path: string) =>
      callPatroni(api, 'GET', path).then(
        ({ ok }) => ok,
        () => false,
      ),
    query: (sql: string) => queryOnce({ host: address, port: bed.port, user: 'postgres', database: 'postgres' }, sql),
    /** Makes `archive_command` and `restore_command` fail, as in a region without a network. */
    cutFromArchive: (isCut: boolean) => (isCut ? writeFile(join(dir, 'cut'), '') : rm(join(dir, 'cut'))),
    /** Makes the supervisor's `mask` command fail. */
    breakMask: (isBroken: boolean) => (isBroken ? writeFile(join(dir, 'no-mask'), '') : rm(join(dir, 'no-mask'))),
    readLogTail: async () => (await readFile(join(dir, 'patroni.log'), 'utf8')).slice(-4_000),
    readAutoConf: () => readFile(join(dataDir, 'postgresql.auto.conf'), 'utf8'),
    pgbackrest: (...args: string[]) =>
      run({
        program: findProgram('pgbackrest'),
        args: [`--config=${pgbackrestConfig}`, `--stanza=${STANZA}`, ...args],
        user: OS_USER,
        cwd: '/',
      }),
  }
}

type NodeSettings = Record<'cluster' | 'host' | 'address' | 'dir' | 'etcd' | 'pgbackrestConfig', string> & {
  standby?: object
}

function buildPatroniConfig({ port, patroni, certificate }: PatroniBed, node: NodeSettings) {
  const { cluster, host, address, dir, etcd, standby, pgbackrestConfig } = node
  const pgbackrest = `test ! -e ${dir}/cut && ${findProgram('pgbackrest')} --config=${pgbackrestConfig} --stanza=${STANZA}`
  const [api, server] = [`${address}:${patroni.port}`, `${address}:${port}`]
  const role = standby ? { standby_cluster: standby } : { slots: { [SLOT]: { type: 'physical' } } }
  return {
    scope: cluster,
    name: host,
    restapi: { listen: api, connect_address: api, authentication: patroni, ...toRestTls(certificate) },
    ctl: { cacert: certificate.caFile },
    etcd3: { host: etcd },
    bootstrap: {
      dcs: { ttl: 20, loop_wait: 2, retry_timeout: 5, synchronous_mode: true, ...role },
      initdb: ['data-checksums', 'no-sync'],
    },
    watchdog: { mode: 'off' },
    postgresql: {
      listen: server,
      connect_address: server,
      data_dir: join(dir, 'data'),
      bin_dir: POSTGRES_BIN,
      pgpass: join(dir, 'pgpass'),
      use_pg_rewind: true,
      basebackup: { checkpoint: 'fast' },
      authentication: {
        superuser: { username: 'postgres' },
        replication: { username: 'repl', password: 'repl-secret' },
      },
      pg_hba: [
        'local all all trust',
        'host all all 127.0.0.0/8 trust',
        'host replication repl 127.0.0.0/8 scram-sha-256',
      ],
      recovery_conf: { restore_command: `${pgbackrest} archive-get %f "%p"` },
      parameters: {
        unix_socket_directories: dir,
        archive_mode: 'on',
        archive_command: `${pgbackrest} archive-push %p`,
        shared_buffers: '16MB',
        fsync: 'off',
        max_slot_wal_keep_size: '1GB',
        wal_retrieve_retry_interval: '500ms',
      },
    },
  }
}

const toRestTls = ({ certFile, keyFile, caFile }: Certificate) => ({
  certfile: certFile,
  keyfile: keyFile,
  cafile: caFile,
})

/** A stand-in for a systemd unit with `KillMode=process`. `kill` ends Patroni as a crash would. */
const buildServiceScript = (dir: string, python: string) => `#!/bin/sh
cd ${dir}
is_running() { [ -s pid ] && grep -qs patroni /proc/$(cat pid)/cmdline; }
case $1 in
  mask) [ ! -e no-mask ] && touch masked ;;
  unmask) rm -f masked ;;
  stop | kill)
    ! is_running || kill -$([ $1 = stop ] && echo TERM || echo KILL) $(cat pid)
    while is_running; do sleep 0.05; done
    # A thread of another Patroni may get this ID, and would make this one look started.
    rm -f pid ;;
  start)
    [ ! -e masked ] || exit 1
    is_running && exit 0
    PYTHONPATH=${python} setsid ${OS_USER ? `setpriv --reuid ${OS_USER} --regid ${OS_USER} --init-groups` : ''} /usr/bin/python3 -S -m patroni patroni.yml </dev/null >>patroni.log 2>&1 &
    echo $! >pid ;;
esac
`

/** Lets Patroni move the leader to `to`, and waits until the other node follows it. */
export async function switchLeader(from: TestNode, to: TestNode, { isStandby = false } = {}): Promise<void> {
  const json = { leader: from.host, candidate: to.host }
  const request = async () => (await callPatroni(from.api, 'POST', '/switchover', { json, timeoutMs: 60_000 })).status
  await expect.poll(request, POLL).toBeOneOf([200, 202])
  await awaitAnswer(to, isStandby ? '/standby-leader' : '/primary')
  await awaitAnswer(from, isStandby ? '/replica' : '/synchronous')
}

/** Starts Temporal and one worker for each role, for these sections of holdfast.yaml. */
export async function startHoldfast({ dir, cleanup }: PatroniBed, sections: object, nodes: TestNode[]) {
  const temporal = await startTemporal()
  cleanup.add(() => temporal.stop())
  await mkdir(join(dir, 's'), { mode: 0o755 })
  const configFile = await writeInstallation(dir, { temporal: { address: temporal.address }, ...sections })
  const config = await loadConfig(configFile)
  const client = await connectClient(config.temporal)
  cleanup.add(() => client.connection.close())
  await registerSearchAttributes(client)

  const workers = new Map<string, { stop(): Promise<void> }>()
  const serve = async (roles: string) => void workers.set(roles, await startWorker(config, parseRoles(roles)))
  for (const roles of ['control,data', ...nodes.map(({ host }) => `host:${host}`)]) await serve(roles)
  cleanup.add(async () => void (await Promise.all([...workers.values()].map((worker) => worker.stop()))))
  const services = openServices(config)
  cleanup.add(services.close)
  let runs = 0
  const start = (type: string, input: object) =>
    client.workflow.start(type, { taskQueue: 'holdfast', workflowId: `${type}-${++runs}`, args: [input] })
  return {
    config,
    configFile,
    client,
    services,
    start,
    run: async <T>(type: string, input: object) => (await (await start(type, input)).result()) as T,
    startWorker: ({ host }: TestNode) => serve(`host:${host}`),
    async stopWorker({ host }: TestNode) {
      await workers.get(`host:${host}`)?.stop()
      workers.delete(`host:${host}`)
    },
  }
}

/** Returns the settings of a physical source on these clusters, apart from its location. */
export const buildSource = ({ dir, port }: PatroniBed, first: TestNode) => ({
  driver: 'postgres-physical',
  connection: `user=postgres dbname=postgres port=${port}`,
  repository: 'hot',
  scratchDir: join(dir, 's'),
  stanza: STANZA,
  pgbackrestConfig: first.config.pgbackrestConfig,
  ...(OS_USER && { osUser: OS_USER }),
})
