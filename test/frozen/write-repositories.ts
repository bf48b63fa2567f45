/** Takes the backups of a frozen version from real servers, with the workflows of this checkout. */
import { hash } from 'node:crypto'
import { appendFile, cp, mkdir, readFile, rename, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { DefaultLogger, Runtime } from '@temporalio/worker'
import { Redis } from 'ioredis'
import { type Cleanup, holdfastCommand } from '../../scripts/quickstart/stack.ts'
import { openFiles } from '../../scripts/sources/files.ts'
import type { OpenSample } from '../../scripts/sources/sample.ts'
import { SAMPLES } from '../../scripts/sources/samples.ts'
import * as pgbackrest from '../../scripts/toolbox/pgbackrest.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type Cluster, createCluster } from '../../scripts/toolbox/postgres.ts'
import { initFolderRepository } from '../../scripts/toolbox/repositories.ts'
import { run } from '../../src/util/process/run.ts'
import { makeIdentity } from '../support/age.ts'
import { dropTemplates } from '../support/physical.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'
import { openVaultSample } from '../support/sources/vault.ts'
import { archiveCommand, giveToPostgres, switchWalAndAwaitArchive } from '../support/wal-shipping.ts'
import {
  configureBasebackup,
  configureDump,
  configurePgbackrest,
  configureRepositories,
  configureSource,
  type FrozenContents,
  KIT_PASSPHRASE,
  ORDERS_SQL,
  openNote,
  STANZA,
} from './frozen.ts'

// The Temporal sample has workflows that fail on purpose.
Runtime.install({ logger: new DefaultLogger('ERROR') })

interface Session {
  /** The folder of the repositories and the keys while they are written. */
  home: string
  cleanup: Cleanup
  contents: FrozenContents
}

const readOrders = async (cluster: Cluster, database?: string) =>
  String((await cluster.query(ORDERS_SQL, database))[0]?.['rows'])
const createOrders = (cluster: Cluster, rows: number, database?: string) =>
  cluster.query(
    `create table orders (id int primary key, note text);
    insert into orders select id, repeat('order ' || id % 97 || ' ', 100) from generate_series(1, ${rows}) as id`,
    database,
  )

/**
 * Writes the repositories, the keys, the recovery kit and `contents.json` into `into`. `home` must be an empty folder.
 */
export async function writeRepositories(into: string, home: string, cleanup: Cleanup): Promise<void> {
  const session = { home, cleanup, contents: { points: [], endOfWal: {}, vaultEnv: {}, publicKey: '' } }
  const chains = await writeChains(session)
  await replaceIdentity(session)
  await writeOtherSources(session, chains)

  for (const name of ['hot', 'wal', 'pgbackrest', 'keys', 'recovery.kit'])
    await cp(join(home, name), join(into, name), { recursive: true })
  for (const unused of ['hot/.uploads', 'wal/.uploads', `pgbackrest/backup/${STANZA}/latest`])
    await rm(join(into, unused), { recursive: true, force: true })
  await writeFile(join(into, 'contents.json'), `${JSON.stringify(session.contents, null, 2)}\n`)
}

async function backUp({ contents }: Session, stack: SourceStack, source: string, recorded?: string): Promise<string> {
  const kind = stack.samples[source]?.driver === 'postgres-physical' ? 'full' : 'manual'
  const { id } = await stack.run('backup', { source, kind, verify: 'full' })
  contents.points.push({ source, id, contents: recorded })
  return id
}

/** Takes a full backup and three deltas of a database and of a folder, for the first key. Returns those sources. */
async function writeChains(session: Session): Promise<Record<string, OpenSample>> {
  const cluster = await createCluster({ dbname: 'orders', settings: { autovacuum: 'off' } })
  session.cleanup.add(() => cluster.destroy())
  // Only a table of at least 4 MiB gets its own stream, and has its unchanged pages skipped.
  await createOrders(cluster, 8_000, 'orders')
  await cluster.query('vacuum freeze orders', 'orders')

  const orders = configureDump(cluster.connection('orders'))
  const stack = await openSourceStack({ orders, files: openFiles }, { home: session.home })
  try {
    const files = stack.samples['files']
    const lines = Array.from(
      { length: 40_000 },
      (_, line) => `line ${line} of a file that is large enough for deltas\n`,
    )
    for (let round = 0; round < 4; round++) {
      lines[round * 10_000] = `changed in round ${round}\n`
      await writeFile(join(String(files?.config['root']), 'large.txt'), lines.join(''))
      await cluster.query(
        `update orders set note = 'changed in round ${round}' where id = ${round * 2_000 + 1}`,
        'orders',
      )
      await backUp(session, stack, 'orders', await readOrders(cluster, 'orders'))
      await backUp(session, stack, 'files', hash('sha256', (await files?.contents()) ?? ''))
    }
    return { orders, files: configureSource('files', { root: '/srv/config', host: 'here' }) }
  } finally {
    await stack.close()
  }
}

/** Encrypts for a new age identity from now on. The worker keeps the first one until the keys are rotated. */
async function replaceIdentity({ home, contents }: Session): Promise<void> {
  const file = join(home, 'kept.json')
  const kept = JSON.parse(await readFile(file, 'utf8'))
  const identity = await makeIdentity(home, 'new-identity.txt')
  await appendFile(kept.encryption.identityFile, await readFile(identity.file))
  kept.encryption.recipients = [identity.recipient]
  contents.publicKey = kept.signing.publicKeys.test
  await writeFile(file, JSON.stringify(kept))
}

/**
 * Rotates the keys of the chains, backs up every other kind of source, writes the other types of record, and exports
 * the kit.
 */
async function writeOtherSources(session: Session, chains: Record<string, OpenSample>): Promise<void> {
  const { home, cleanup, contents } = session
  const clusters = {
    basebackup: await startBasebackupCluster(session),
    pgbackrest: await startPgbackrestCluster(session),
  }
  const { files: _files, command: _command, ...others } = SAMPLES
  const samples = Object.fromEntries(
    await Promise.all(Object.entries(others).map(async ([name, load]) => [name, await load()] as const)),
  )
  const physical = {
    basebackup: configureBasebackup(clusters.basebackup.connection()),
    pgbackrest: configurePgbackrest(clusters.pgbackrest.connection(), join(home, 'backrest/pgbackrest.conf')),
  }
  const options = { ...configureRepositories(home), sets: { notes: { sources: ['note', 'sqlite'] } } }
  const stack = await openSourceStack(
    { ...chains, ...samples, ...physical, note: openNote, vault: openVaultSample },
    options,
  )
  cleanup.add(() => stack.close())
  await stack.run('rotateKeys', {})
  await rename(join(home, 'new-identity.txt'), join(home, 'keys/identity.txt'))

  // A key that expires would change the restored contents after a year.
  const { config: { url } = {}, env: { SAMPLE_REDIS_PASSWORD: password } = {} } = stack.samples['redis'] ?? {}
  const redis = new Redis(String(url), { password })
  await redis.persist('session').finally(() => redis.disconnect())
  for (const name of Object.keys(samples))
    await backUp(session, stack, name, hash('sha256', (await stack.samples[name]?.contents()) ?? ''))
  await backUp(session, stack, 'vault')
  const vaultEnv = Object.entries(stack.samples['vault']?.env ?? {})
  contents.vaultEnv = Object.fromEntries(vaultEnv.filter(([name]) => /ROOT|KEY/.test(name)))

  for (const [source, cluster] of Object.entries(clusters)) {
    await backUp(session, stack, source, await readOrders(cluster))
    await cluster.query(`insert into orders values (0, 'only in the WAL')`)
    await switchWalAndAwaitArchive(cluster)
    contents.endOfWal[source] = await readOrders(cluster)
    await cluster.stop()
  }

  const { id: deleted } = await stack.run('backup', { source: 'note' })
  const held = await backUp(session, stack, 'note')
  await stack.run('deleteRecoveryPoint', { source: 'note', recoveryPoint: deleted, confirm: deleted })
  await stack.run('holdRecoveryPoint', { source: 'note', recoveryPoint: held, requestedBy: 'ana', reason: 'frozen' })
  await stack.run('backupSet', { set: 'notes' })
  const args = ['--config', stack.configFile, 'keys', 'export', join(home, 'recovery.kit')]
  await run(holdfastCommand(args, { HOLDFAST_KIT_PASSPHRASE: KIT_PASSPHRASE }), { accept: [0, 3] })
}

/**
 * Starts a cluster that archives with `holdfast wal push`. That command has its own configuration, which PostgreSQL's
 * user can read.
 */
async function startBasebackupCluster({ home, cleanup }: Session): Promise<Cluster> {
  const { encryption, signing } = JSON.parse(await readFile(join(home, 'kept.json'), 'utf8'))
  const dir = join(home, 'archiver')
  await mkdir(dir)
  await cp(signing.privateKeyFile, join(dir, 'signing.pem'))
  const config = {
    repositories: { wal: await initFolderRepository(join(home, 'wal')) },
    encryption: { recipients: encryption.recipients },
    signing: { ...signing, privateKeyFile: join(dir, 'signing.pem') },
    sources: {},
    ...configureRepositories(home).sections,
  }
  await writeFile(join(dir, 'holdfast.yaml'), JSON.stringify(config))
  for (const folder of [dir, join(home, 'wal')]) await giveToPostgres(folder)
  return startArchivingCluster(cleanup, {}, archiveCommand(join(dir, 'holdfast.yaml')))
}

async function startPgbackrestCluster({ home, cleanup }: Session): Promise<Cluster> {
  const [dir, port] = [join(home, 'cluster'), await freePort()]
  const file = await pgbackrest.writePgbackrestConfig({
    ...{ dir: join(home, 'backrest'), stanza: STANZA, repo: { type: 'posix', path: join(home, 'pgbackrest') } },
    pg: { path: join(dir, 'data'), port, socketDir: join(dir, 'socket') },
    // Bundles keep the number of files small.
    settings: { 'repo1-bundle': 'y', 'compress-type': 'zst' },
  })
  const prepare = () => pgbackrest.createStanza(file, STANZA)
  return startArchivingCluster(cleanup, { dir, port, prepare }, pgbackrest.archiveCommand(file, STANZA))
}

async function startArchivingCluster(
  cleanup: Cleanup,
  options: { dir?: string; port?: number; prepare?(): Promise<void> },
  command: string,
) {
  const settings = { archive_mode: 'on', archive_command: command, autovacuum: 'off', wal_keep_size: '0' }
  const cluster = await createCluster({ ...options, settings, initdb: ['--wal-segsize=1'] })
  cleanup.add(() => cluster.destroy())
  await options.prepare?.()
  await dropTemplates(cluster)
  await createOrders(cluster, 100)
  // PostgreSQL's user must create the folders of the archive, before a worker copies audit records there as root.
  await switchWalAndAwaitArchive(cluster)
  return cluster
}
