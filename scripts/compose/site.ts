/**
 * Runs one site of the docker-compose.yml sample: PostgreSQL under the project's supervisor, and the worker for this host.
 *
 * The first start creates the primary or clones the standby. Usage: `SITE=east PEER=west node scripts/compose/site.ts`
 */
import { existsSync } from 'node:fs'
import { appendFile, chmod, mkdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { type Daemon, run, startDaemon } from '../../src/process/run.ts'
import { until } from '../../src/process/wait.ts'
import { archiveCommand, createStanza, writePgbackrestConfig } from '../toolbox/pgbackrest.ts'
import { replicationSetupSql } from '../toolbox/pair.ts'
import { createCluster, POSTGRES_BIN, postgresCommand, createPostgresDir, formatPostgresSettings } from '../toolbox/postgres.ts'
import { sendSupervisorCommand } from '../toolbox/supervisor-client.ts'
import { BUCKET, SITE_DIR, SLOT, STANZA } from './sample-config.ts'

const env = (name: string, fallback: string): string => process.env[name] ?? fallback
const say = (line: string) => process.stdout.write(`${line}\n`)

const siteSettings = {
  site: env('SITE', 'east'),
  peer: env('PEER', 'west'),
  dir: env('SITE_DIR', SITE_DIR),
  keys: env('KEYS', '/keys/made'),
  /** PostgreSQL's listen address: `*` in a container, or a single loopback address if two sites share a machine. */
  listen: env('LISTEN', '*'),
  port: Number(env('PGPORT', '5432')),
  s3: env('S3_ENDPOINT', 'https://s3:7070'),
}
const isPrimary = siteSettings.site === env('PRIMARY', 'east')
const localAddress = siteSettings.listen === '*' ? '127.0.0.1' : siteSettings.listen
const readKeyFile = (name: string) => readFile(join(siteSettings.keys, name), 'utf8')
const backrestConfigFile = join(siteSettings.dir, 'backrest', 'pgbackrest.conf')

async function main(): Promise<number> {
  await mkdir(siteSettings.dir, { recursive: true })
  await chmod(siteSettings.dir, 0o755)
  await configureBackrest()
  if (!existsSync(join(siteSettings.dir, 'site.json'))) await (isPrimary ? createPrimary() : cloneStandby())
  const supervisor = await startNodeDaemon('supervisor', ['scripts/toolbox/supervisor.ts', 'run', siteSettings.dir])
  await until(() => sendSupervisorCommand(siteSettings.dir, 'status').catch(() => false as const), {
    timeoutMs: 60_000,
    label: 'the supervisor',
  })
  // A fenced site refuses to start and stays down until the failback. The worker is started anyway, because the failback needs it.
  say(`${siteSettings.site}: ${(await sendSupervisorCommand(siteSettings.dir, 'start')).message}`)
  if (isPrimary) await createStanza(backrestConfigFile, STANZA).catch((error: Error) => say(`stanza: ${error.message}`))
  const worker =
    env('WORKER', 'yes') === 'yes'
      ? await startNodeDaemon('worker', [
          'workers/holdfast.ts',
          '--config',
          join(siteSettings.keys, 'holdfast.yaml'),
          'worker',
          '--roles',
          `host:${siteSettings.site}`,
        ])
      : undefined
  return runUntilSignalOrExit([worker, supervisor].filter((daemon) => daemon !== undefined))
}

async function configureBackrest(): Promise<void> {
  await writePgbackrestConfig({
    dir: join(siteSettings.dir, 'backrest'),
    stanza: STANZA,
    pg: { path: join(siteSettings.dir, 'data'), port: siteSettings.port, socketDir: join(siteSettings.dir, 'socket') },
    repo: {
      type: 's3',
      bucket: BUCKET,
      endpoint: siteSettings.s3,
      caFile: join(siteSettings.keys, 'tls', 'ca.pem'),
      accessKeyId: await readKeyFile('s3-access-key'),
      secretAccessKey: await readKeyFile('s3-secret-key'),
      path: '/pgbackrest',
    },
    cipherPass: await readKeyFile('pgbackrest-passphrase'),
  })
}

async function createPrimary(): Promise<void> {
  say(`${siteSettings.site}: creating the primary`)
  await removeDataDir()
  const cluster = await createCluster({
    dir: siteSettings.dir,
    address: localAddress,
    port: siteSettings.port,
    settings: {
      listen_addresses: siteSettings.listen,
      cluster_name: siteSettings.site,
      fsync: 'on',
      shared_buffers: '128MB',
      archive_mode: 'on',
      archive_timeout: '60',
      password_encryption: 'scram-sha-256',
      archive_command: archiveCommand(backrestConfigFile, STANZA),
      restore_command: `pgbackrest --config=${backrestConfigFile} --stanza=${STANZA} archive-get %f "%p"`,
    },
  })
  try {
    const password = await readKeyFile('pg-password')
    await cluster.query('create database shop')
    await cluster.query(replicationSetupSql(SLOT))
    for (const role of ['postgres', 'repl']) await cluster.query(`alter role ${role} password '${password}'`)
    await appendFile(
      join(siteSettings.dir, 'data', 'pg_hba.conf'),
      'host all all all scram-sha-256\nhost replication all all scram-sha-256\n',
    )
  } finally {
    await cluster.stop()
  }
  await markInitialized()
}

async function cloneStandby(): Promise<void> {
  say(`${siteSettings.site}: cloning ${siteSettings.peer}`)
  const data = join(siteSettings.dir, 'data')
  // The primary restarts once after its creation, so retry a clone that fails.
  await until(
    () =>
      clone(data).then(
        () => true,
        (error: Error) => void say(error.message),
      ),
    { timeoutMs: 900_000, everyMs: 2_000, label: `a base backup of ${siteSettings.peer}` },
  )
  const socket = await createPostgresDir(join(siteSettings.dir, 'socket'), 0o755)
  await appendFile(
    join(data, 'postgresql.conf'),
    formatPostgresSettings({
      listen_addresses: siteSettings.listen,
      unix_socket_directories: socket,
      cluster_name: siteSettings.site,
      archive_command: archiveCommand(backrestConfigFile, STANZA),
    }),
  )
  await markInitialized()
}

async function clone(data: string): Promise<void> {
  await removeDataDir()
  await createPostgresDir(data)
  const args = [
    '-D',
    data,
    '-h',
    siteSettings.peer,
    '-p',
    String(siteSettings.port),
    '-U',
    'repl',
    '-c',
    'fast',
    '-X',
    'stream',
    '-R',
    '-S',
    SLOT,
  ]
  await run(postgresCommand('pg_basebackup', args, { PGPASSWORD: await readKeyFile('pg-password'), PGAPPNAME: siteSettings.site }), {
    timeoutMs: 600_000,
  })
}

const removeDataDir = () => rm(join(siteSettings.dir, 'data'), { recursive: true, force: true })

/** Writes site.json, which marks the site as initialized. This must be the last step, so that an interrupted initialization starts over. */
const markInitialized = () =>
  writeFile(
    join(siteSettings.dir, 'site.json'),
    JSON.stringify({ dataDir: join(siteSettings.dir, 'data'), binDir: POSTGRES_BIN, restartSeconds: 5 }),
  )

function startNodeDaemon(name: string, args: string[]): Promise<Daemon> {
  const cwd = fileURLToPath(new URL('../..', import.meta.url))
  return startDaemon({ program: process.execPath, args, cwd }, { logFile: env('LOG_FILE', join(siteSettings.dir, `${name}.log`)) })
}

async function runUntilSignalOrExit(daemons: Daemon[]): Promise<number> {
  const signalled = new Promise<string>((resolve) => {
    for (const signal of ['SIGTERM', 'SIGINT'] as const) process.once(signal, () => resolve(signal))
  })
  const reason = await Promise.race([
    signalled,
    ...daemons.map(({ exited, pid }) => exited.then((code) => `process ${pid} exited with ${code ?? 'a signal'}`)),
  ])
  say(`${siteSettings.site}: stopping: ${reason}`)
  for (const daemon of daemons) await daemon.stop({ graceMs: 30_000 })
  return reason.startsWith('SIG') ? 0 : 1
}

process.exitCode = await main()
