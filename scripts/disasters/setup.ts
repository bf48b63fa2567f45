/**
 * Builds the installation of docs/two-regions.md on separate hosts, from the installed package and the code blocks of
 * that page.
 */
import { copyFile, cp, mkdir, readFile, realpath, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { parse, stringify } from 'yaml'
import { quoteShellArg } from '../../src/core/shell.ts'
import { writeNamedConfig } from '../../src/failover/dns/named-config.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { readGuideBlock } from '../guide-blocks.ts'
import type { Cleanup } from '../quickstart/stack.ts'
import { type Certificate, createCertificate } from '../toolbox/certificate.ts'
import { findProgram } from '../toolbox/find.ts'
import { POSTGRES_MAJOR } from '../toolbox/programs.ts'
import { seaweedCommand } from '../toolbox/seaweedfs.ts'
import { ADDRESSES, HOST_NAMES, type Host, type HostName, type Network, startNetwork } from './hosts.ts'

export const SITES = ['east', 'west'] as const
export type SiteName = (typeof SITES)[number]
/** The writers: a client that follows DNS, and a client inside each region that always connects to its local server. */
export const WRITERS = ['client', ...SITES] as const

/** A running installation. */
export interface TestBed extends Network {
  /** The folder with the logs of all hosts. */
  dir: string
  /** The host on which the operators work. */
  operatorHost: 'control' | 'spare'
  say(line: string): void
  /** Returns the host of a site's server, or of its leader. */
  findServer(site: SiteName): Promise<Host>
}

/** The part of the setup that depends on how the sites run PostgreSQL. */
export interface Layout {
  /** The hosts of the database servers, by their names in the guide. */
  machines: Record<string, HostName>
  /** The guide with the commands that install the workers. */
  page: string
  /** Returns the host that has the address of a site. The site's own writer runs there. */
  getEntry(site: SiteName): HostName
  findServer(bed: TestBed, site: SiteName): Promise<Host>
  /** Starts both sites, with the database `shop` and its roles. */
  startSites(bed: TestBed, certificate: Certificate): Promise<void>
  /** Returns holdfast.yaml without its keys. */
  readConfig(): string
}

export interface TestBedOptions {
  /** An empty folder that all users can enter. */
  dir: string
  /** The folder in which Holdfast is installed. */
  prefix: string
  layout: Layout
  say(line: string): void
}

const ROOT = join(import.meta.dirname, '..', '..')
const NAMES = {
  's3.east.example.com': ADDRESSES['east-s3'],
  's3.west.example.com': ADDRESSES['west-s3'],
  'temporal.east.example.com': ADDRESSES.control,
  'temporal.west.example.com': ADDRESSES.spare,
  'alerts.example.com': ADDRESSES.client,
}

/** Returns a code block of a guide, for the version of PostgreSQL that this machine has. */
export const readBlock = (words: string, language = 'sh', page = 'two-regions.md'): string =>
  readGuideBlock(page, language, words).replace(/\b15(?=[/-]main)/g, String(POSTGRES_MAJOR))

/** Returns the command that runs a script of this repository on a host. */
export const nodeScript = (script: string, ...args: string[]): string =>
  ['/opt/node', join(ROOT, 'scripts', script), ...args].map(quoteShellArg).join(' ')

/** Returns the command that sends a signed request to the bucket of a region. */
export const s3Request = (site: SiteName, key = ''): string =>
  `curl -fsS --max-time 10 --aws-sigv4 aws:amz:us-east-1:s3 --user key-of-${site}:secret-of-${site} -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' https://s3.${site}.example.com/backups-${site}/${key}`

/** Runs SQL in the database `shop` of a host, and returns the rows as lines. */
export const queryHost = async (host: Host, sql: string): Promise<string> =>
  (await host.shell(`sudo -u postgres psql -XAtq -v ON_ERROR_STOP=1 shop <<'END'\n${sql}\nEND`)).stdout.trim()

/** Starts the hosts, and follows the guide up to the first verified backup. */
export async function startTestBed({ dir, prefix, layout, say }: TestBedOptions, cleanup: Cleanup): Promise<TestBed> {
  const programs = await Promise.all(
    ['weed', 'temporal', 'age', 'age-keygen', 'zstd', 'etcd', 'haproxy'].map(mountProgram),
  )
  const standIns = ['systemctl', 'sudo'].map((name) => `${join(import.meta.dirname, name)}.sh:/usr/local/bin/${name}`)
  const mounts = [
    `${ROOT}:${ROOT}`,
    `${prefix}:/opt/holdfast`,
    `${process.execPath}:/opt/node`,
    ...standIns,
    ...programs,
  ]
  const findServer = (site: SiteName) => layout.findServer(bed, site)
  const bed: TestBed = { ...(await startNetwork(dir, mounts, cleanup)), dir, operatorHost: 'control', say, findServer }
  // Runs before the hosts end.
  cleanup.add(async () => {
    for (const name of Object.values(layout.machines))
      await bed.hosts[name].shell(`cat /var/log/postgresql/*.log >${quoteShellArg(dir)}/${name}-postgres.log`, {
        accept: [0, 1],
      })
  })
  const certificate = await startSurroundings(bed, layout)
  say('the hosts, the buckets, DNS and Temporal are running')
  await followGuide(bed, layout, certificate)
  return bed
}

const mountProgram = async (name: string) => `${await realpath(findProgram(name))}:/usr/local/bin/${name}`

/** Starts everything that the guide takes for granted. */
async function startSurroundings(bed: TestBed, layout: Layout): Promise<Certificate> {
  const { dir, hosts } = bed
  const certificate = await createCertificate(dir, [
    'DNS:s3.east.example.com',
    'DNS:s3.west.example.com',
    ...Object.values(layout.machines).map((name) => `IP:${ADDRESSES[name]}`),
  ])
  const names = [...Object.entries(NAMES), ...Object.entries(ADDRESSES), ['localhost', '127.0.0.1']]
  const prepare = `rm -f /etc/hosts /etc/resolv.conf /var/log/postgresql/*
    echo '${names.map(([name, address]) => `${address} ${name}`).join('\n')}' >/etc/hosts
    echo nameserver ${ADDRESSES.client} >/etc/resolv.conf
    cat ${certificate.caFile} >/etc/ssl/certs/ca-certificates.crt`
  await Promise.all(HOST_NAMES.map((name) => hosts[name].shell(prepare)))

  const records = [{ name: 'db', type: 'A', ttl: 30, value: ADDRESSES[layout.getEntry('east')] }]
  const key = {
    name: 'holdfast',
    algorithm: 'hmac-sha256',
    secret: /(\S+) >dns-key/.exec(readBlock('>dns-key'))?.[1] ?? '',
  }
  const named = findProgram('named')
  const namedArgs = await writeNamedConfig(named, {
    dir,
    zone: 'example.com',
    records,
    address: ADDRESSES.client,
    port: 53,
    key,
  })
  await hosts.client.startService('named', [named, ...namedArgs].join(' '))
  const database = '--db-filename /root/temporal.db --sqlite-pragma journal_mode=WAL'
  const temporalHosts = [hosts.control, hosts.spare]
  for (const host of temporalHosts)
    await host.startService(
      'temporal',
      `temporal server start-dev --headless --ip 0.0.0.0 --log-level error ${database}`,
    )
  await hosts.client.startService('pager', nodeScript('disasters/pager.ts', '9000', join(dir, 'pages.jsonl')))
  await Promise.all([
    ...SITES.map((site) => startBucket(bed, site, certificate)),
    ...temporalHosts.map((host) => awaitCommand(host, 'temporal operator namespace describe --namespace default')),
  ])
  return certificate
}

async function startBucket({ dir: bedDir, hosts }: TestBed, site: SiteName, certificate: Certificate): Promise<void> {
  const dir = join(bedDir, `${site}-s3`)
  await mkdir(join(dir, 'data'), { recursive: true })
  const keys = { accessKeyId: `key-of-${site}`, secretAccessKey: `secret-of-${site}` }
  const { args } = await seaweedCommand(findProgram('weed'), { dir, port: 443, certificate, ...keys })
  await hosts[`${site}-s3`].startService('weed', ['weed', ...args, '-s3.ip.bind=0.0.0.0'].map(quoteShellArg).join(' '))
  await awaitCommand(hosts.control, `${s3Request(site)} -X PUT`)
}

const createCluster = (host: Host, { certFile, keyFile }: Certificate) =>
  host.shell(`install -o postgres -m 600 ${certFile} ${keyFile} /etc/postgresql
    pg_createcluster ${POSTGRES_MAJOR} main -o ssl=on -o ssl_cert_file=/etc/postgresql/server.pem -o ssl_key_file=/etc/postgresql/server.key
    cd /etc/postgresql/*/main
    sed -i 's/^port = .*/port = 5432/' postgresql.conf
    sed -i '1i host shop postgres all trust' pg_hba.conf
    systemctl start postgresql@${POSTGRES_MAJOR}-main`)

/** Repeats a command on a host until it succeeds. */
export async function awaitCommand(host: Host, command: string, timeoutMs = 180_000): Promise<void> {
  const succeeds = async () => (await host.shell(`(${command}) || exit 1`, { accept: [0, 1] })).exitCode === 0
  await until(succeeds, { timeoutMs, everyMs: 1_000, label: command })
}

/** Creates the database `shop` with the writers' table and the roles of the guide. */
export async function createShop(
  host: Host,
  roles = readBlock('create role repl', 'sql', 'failover.md'),
): Promise<void> {
  await host.shell('sudo -u postgres createdb shop')
  await queryHost(host, `create table writes (id bigint primary key, note text);\n${roles}`)
}

/** The layout of docs/two-regions.md: one server in each region. */
export const SINGLE_SERVERS: Layout = {
  machines: { db1: 'east', db2: 'west' },
  page: 'two-regions.md',
  getEntry: (site) => site,
  findServer: async ({ hosts }, site) => hosts[site],
  async startSites({ hosts: { east, west } }, certificate) {
    await Promise.all([east, west].map((host) => createCluster(host, certificate)))
    await createShop(east)
    await east.shell(readBlock('archive_command'))
    await west.shell(readBlock('archive_command').replace('own=east other=west', 'own=west other=east'))
    await east.shell(readBlock('stanza-create'))
    // The guide's reader types the password.
    await west.shell(`export PGPASSWORD=one\n${readBlock('pg_basebackup', 'sh', 'failover.md')}`)
  },
  readConfig: () => readBlock('failoverGroups', 'yaml'),
}

async function followGuide(bed: TestBed, layout: Layout, certificate: Certificate): Promise<void> {
  const { dir, hosts, say } = bed
  const { control } = hosts
  const servers = Object.values(layout.machines)
  const machines: Record<string, HostName> = { ...layout.machines, control: 'control', spare: 'spare' }
  for (const name of Object.values(machines))
    await hosts[name].shell(readBlock('cat >/usr/local/bin/holdfast', 'sh', 'failover.md'))
  for (const name of servers) await hosts[name].shell(readBlock('repo1-type'))
  await layout.startSites(bed, certificate)

  await control.shell(readBlock('holdfast init'))
  const configFile = control.path('/etc/holdfast/holdfast.yaml')
  const { encryption, signing } = parse(await readFile(configFile, 'utf8'))
  await writeFile(configFile, `${layout.readConfig()}\n${stringify({ encryption, signing })}`)
  await writeFile(control.path('/etc/holdfast/patroni-password'), 'four\n', { mode: 0o600 })
  await copyFile(join(dir, 'ca.pem'), control.path('/etc/holdfast/ca.pem'))
  await writeFile(control.path('/etc/holdfast/environment'), 'NODE_EXTRA_CA_CERTS=/etc/holdfast/ca.pem\n', {
    mode: 0o600,
  })
  await control.shell(readBlock('repository init'))
  for (const name of [...servers, 'spare'] as const)
    await cp(control.path('/etc/holdfast'), hosts[name].path('/etc/holdfast'), { recursive: true })

  const services = readBlock('service install', 'sh', layout.page).matchAll(
    /^holdfast service install ((\w+).*?) +# on ([\w-]+)$/gm,
  )
  for (const [, command, name = '', machine = ''] of services)
    await hosts[machines[machine] as HostName].startService(name, `holdfast ${command}`)
  await Promise.all(WRITERS.map((name, index) => startWriter(bed, layout, name, index)))
  for (const name of [...servers, 'control'] as const)
    await awaitCommand(hosts[name], `grep -q 'is connected' ${dir}/${name}-worker.log`)
  say(`the servers and the workers are configured as docs/${layout.page} says`)
  await control.shell(readBlock('holdfast apply'))
  say('the first backup is verified, and the group is ready')
}

function startWriter(
  { dir, hosts }: TestBed,
  layout: Layout,
  name: (typeof WRITERS)[number],
  index: number,
): Promise<void> {
  const server =
    name === 'client'
      ? { dns: `${ADDRESSES.client}:53`, name: 'db.example.com' }
      : { pooler: { host: '127.0.0.1', port: 5432 } }
  const pace = { clients: 1, pauseMs: 100, retryMs: 500, first: (index + 1) * 1e9 }
  const options = { ...server, ...pace, port: 5432, dbname: 'shop', log: join(dir, `${name}.writes`) }
  return hosts[name === 'client' ? name : layout.getEntry(name)].startService(
    'writer',
    nodeScript('quickstart/writer.ts', JSON.stringify(options)),
  )
}
