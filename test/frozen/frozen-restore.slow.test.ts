/** Restores the frozen repositories with this version of Holdfast, and with the commands of docs/format.md. */
import { hash } from 'node:crypto'
import { appendFile, cp, mkdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { DefaultLogger, Runtime } from '@temporalio/worker'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { fetchTargetFingerprint } from '../../scripts/sources/restore-scenario.ts'
import { storeContents } from '../../scripts/sources/rocksdb.ts'
import type { OpenSample } from '../../scripts/sources/sample.ts'
import { SAMPLES } from '../../scripts/sources/samples.ts'
import { querySqlite } from '../../scripts/sources/sqlite.ts'
import { findProgram } from '../../scripts/toolbox/find.ts'
import { writePgbackrestConfig } from '../../scripts/toolbox/pgbackrest.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type Cluster, createAccessibleTempDir, createCluster, OS_USER, POSTGRES_BIN } from '../../scripts/toolbox/postgres.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import { blake3Hex } from '../../src/repository/catalog/signing.ts'
import { queryValue } from '../../src/postgres/connection/client.ts'
import { run } from '../../src/util/process/run.ts'
import { holdfast } from '../support/cli.ts'
import { commandOf } from '../support/format.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'
import { openVaultSample } from '../support/sources/vault.ts'
import { giveToPostgres } from '../support/wal-shipping.ts'
import {
  configureBasebackup,
  configureDump,
  configurePgbackrest,
  configureRepositories,
  FROZEN_VERSIONS,
  getFrozenDir,
  KIT_PASSPHRASE,
  ORDERS_SQL,
  openNote,
  readFrozenContents,
  STANZA,
  WAL_ARCHIVE,
} from './frozen.ts'

// The Temporal sample has workflows that fail on purpose.
Runtime.install({ logger: new DefaultLogger('ERROR') })

describe.each(FROZEN_VERSIONS)('the repositories of version %s', { timeout: 600_000 }, (version) => {
  const { points, endOfWal, vaultEnv, publicKey } = readFrozenContents(version)
  const newest = Object.fromEntries(points.map((point) => [point.source, point]))
  const cleanup = createCleanup()
  let home: string
  let server: Cluster
  let pgbackrestConfig: string

  /** The tests write to the repositories, so they use a copy. Git keeps no owners or modes. */
  beforeAll(async () => {
    home = await createAccessibleTempDir('frozen-')
    cleanup.add(() => rm(home, { recursive: true, force: true }))
    await cp(getFrozenDir(version), home, { recursive: true })
    await run({ program: 'chmod', args: ['-R', 'go-rwx', join(home, 'keys')] })
    await giveToPostgres(join(home, 'pgbackrest'))
    const pg = { path: join(home, 'lost'), port: await freePort(), socketDir: home }
    const repo = { type: 'posix', path: join(home, 'pgbackrest') } as const
    pgbackrestConfig = await writePgbackrestConfig({ dir: join(home, 'backrest'), stanza: STANZA, pg, repo })
    server = await createCluster()
    cleanup.add(() => server.destroy())
  })
  afterAll(() => cleanup.end())

  describe('with the stock tools', () => {
    const getPointDir = (source: string, id = newest[source]?.id) => join(home, 'stock/hot/holdfast/v1', source, id ?? '')
    const shell = async (cwd: string, script: string, env: Record<string, string> = {}, user?: string) => {
      const command = { program: 'bash', args: ['-eu', '-o', 'pipefail', '-c', script], cwd, user }
      return (await run({ ...command, env: { PATH: `${POSTGRES_BIN}:${process.env['PATH']}`, ...env } })).stdout.trim()
    }
    /** The folder in which each recovery point was unpacked, by `source/id`. */
    const unpacked = new Map<string, string>()
    const getUnpackedDir = (source: string, id = newest[source]?.id) => unpacked.get(`${source}/${id}`) ?? ''

    beforeAll(async () => {
      for (const name of ['hot', 'wal']) await cp(join(home, name), join(home, 'stock', name), { recursive: true })
      for (const { source, id } of points) {
        let dir = getPointDir(source, id)
        await cp(join(home, 'keys/identity.txt'), join(dir, 'identity.txt'))
        // Only the key of the rotation can open these two sources.
        if (source === 'orders' || source === 'files') {
          await shell(dir, await commandOf('keys'))
          dir = join(dir, 'rotated', id)
        }
        await shell(dir, await commandOf('unpack'))
        unpacked.set(`${source}/${id}`, dir)
      }
    })

    it.each(points)('$source $id has a valid signature, and unpacks to the contents that it records', async ({ source, id }) => {
      const dir = getUnpackedDir(source, id)
      expect(await shell(dir, await commandOf('verify'), { PUBLIC_KEY: publicKey })).toBe('Signature Verified Successfully')
      const { artifacts }: Manifest = JSON.parse(await readFile(join(dir, 'manifest.json'), 'utf8'))
      for (const [part, segments] of Map.groupBy(artifacts, (artifact) => artifact.part.replace(/\/\d{6}$/, ''))) {
        let rest = await readFile(join(dir, 'plain', part))
        for (const { plainBytes = rest.length, contentBlake3 } of segments) {
          if (contentBlake3) expect(blake3Hex(rest.subarray(0, plainBytes)), part).toBe(contentBlake3)
          rest = rest.subarray(plainBytes)
        }
        expect(rest.length, part).toBe(0)
      }
    })

    it.each(points.filter(({ source }) => source === 'orders'))('pg_restore loads the dump $id', async ({ id, contents }) => {
      await server.query(`create database "${id}"`)
      await shell(getUnpackedDir('orders', id), await commandOf('pieces'), { DATABASE: server.connection(id) })
      expect(await server.query(ORDERS_SQL, id)).toEqual([{ rows: contents }])
    })

    it('the other engines read their files', async () => {
      const plain = (source: string) => join(getUnpackedDir(source), 'plain')
      expect(hash('sha256', await querySqlite(join(plain('sqlite'), 'database.sqlite'), '.dump'))).toBe(newest['sqlite']?.contents)
      expect(hash('sha256', await storeContents(plain('rocksdb')))).toBe(newest['rocksdb']?.contents)
      expect(await shell(plain('files'), 'tar -xOf tree.tar --wildcards "*large.txt" | grep -c changed')).toBe('4')
      expect(await shell(plain('redis'), `${findProgram('redis-check-rdb')} dump.rdb`)).toContain('5155 keys read')
      expect(await shell(plain('vault'), 'tar xzf raft && sha256sum -c SHA256SUMS')).toContain('state.bin: OK')
      expect(await shell(plain('events'), 'pg_restore --data-only --file=- database')).toContain('COPY event_core.event_log')
    })

    /** Starts PostgreSQL on a restored data directory, and returns its rows once the recovery has ended. */
    async function recover(dataDir: string): Promise<string> {
      const port = await freePort()
      await appendFile(join(dataDir, 'postgresql.auto.conf'), `port = ${port}\narchive_mode = off\nunix_socket_directories = ''\n`)
      await shell('/', `pg_ctl start -D ${dataDir} -l ${dataDir}/log`, {}, OS_USER)
      const connection = `host=127.0.0.1 port=${port} user=postgres dbname=postgres`
      try {
        await expect.poll(() => queryValue(connection, 'select pg_is_in_recovery()'), { timeout: 120_000 }).toBe(false)
        return await queryValue(connection, ORDERS_SQL)
      } finally {
        await shell('/', `pg_ctl stop -D ${dataDir} -m immediate`, {}, OS_USER)
      }
    }

    it('PostgreSQL recovers the base backup to the end of the WAL', async () => {
      const [dir, archive] = [getPointDir('basebackup'), join(home, 'stock/wal/holdfast/wal/v1', WAL_ARCHIVE)]
      await cp(join(home, 'keys/identity.txt'), join(archive, 'identity.txt'))
      await writeFile(join(archive, 'fetch'), `set -eu -o pipefail\nNAME=$1 TO=$PWD/$2\ncd ${archive}\n${await commandOf('wal')}`)
      await giveToPostgres(join(home, 'stock'))
      await shell(dir, `${await commandOf('cluster')}\ntouch cluster/recovery.signal`, {}, OS_USER)
      await appendFile(join(dir, 'cluster/postgresql.auto.conf'), `restore_command = 'bash ${archive}/fetch %f %p'\n`)
      expect(await recover(join(dir, 'cluster'))).toBe(endOfWal['basebackup'])
    })

    it('pgBackRest recovers its backup to the end of the WAL', async () => {
      const dataDir = join(home, 'stock/cluster')
      await mkdir(dataDir, { mode: 0o700 })
      await giveToPostgres(dataDir)
      await shell(
        '/',
        `${findProgram('pgbackrest')} --config=${pgbackrestConfig} --stanza=${STANZA} --pg1-path=${dataDir} restore`,
        {},
        OS_USER,
      )
      expect(await recover(dataDir)).toBe(endOfWal['pgbackrest'])
    })
  })

  it('the recovery kit restores a database, without a configuration or Temporal', async () => {
    const dir = join(home, 'recovered')
    const repositories = ['hot', 'wal'].flatMap((name) => ['--repository', `${name}=${join(dir, name)}`])
    for (const name of ['hot', 'wal']) await cp(join(getFrozenDir(version), name), join(dir, name), { recursive: true })
    const target = await createCluster()
    cleanup.add(() => target.destroy())
    const skipped = Object.keys(newest).flatMap((source) => (source === 'orders' ? [] : ['--to', `${source}=skip`]))

    const args = ['recover', join(home, 'recovery.kit'), '--into', join(dir, 'new'), '--server', target.connection('template1')]
    const { stdout, stderr } = await holdfast([...args, ...repositories, ...skipped], { HOLDFAST_KIT_PASSPHRASE: KIT_PASSPHRASE })
    expect(await target.query(ORDERS_SQL, 'orders').catch(() => stdout + stderr)).toEqual([{ rows: newest['orders']?.contents }])
  })

  describe('with a worker', () => {
    const samples = Object.keys(newest).filter((source) => source in SAMPLES)
    let stack: SourceStack

    beforeAll(async () => {
      const [identityFile, privateKeyFile] = ['identity.txt', 'signing.pem'].map((name) => join(home, 'keys', name)) as [string, string]
      const recipient = (await run({ program: 'age-keygen', args: ['-y', identityFile] })).stdout.trim()
      const keys = {
        encryption: { recipients: [recipient], identityFile },
        signing: { keyId: 'test', privateKeyFile, publicKeys: { test: publicKey } },
      }
      await writeFile(join(home, 'kept.json'), JSON.stringify({ hot: join(home, 'hot'), ...keys }))

      // The servers of PostgreSQL and Vault no longer exist. The other samples are new servers of the same kinds.
      const lost = `host=127.0.0.1 port=${await freePort()} user=postgres dbname=postgres`
      const vault: OpenSample = async (dir) => {
        const { config, env, ...sample } = await openVaultSample(dir)
        return { ...sample, config: { ...config, url: `http://127.0.0.1:${await freePort()}` }, env: { ...env, ...vaultEnv } }
      }
      const openers = Object.fromEntries(await Promise.all(samples.map(async (name) => [name, await SAMPLES[name]?.()])))
      const postgres = {
        orders: configureDump(lost),
        basebackup: configureBasebackup(lost),
        pgbackrest: configurePgbackrest(lost, pgbackrestConfig),
      }
      stack = await openSourceStack({ ...openers, ...postgres, vault, note: openNote }, configureRepositories(home))
      cleanup.add(() => stack.close())
    }, 600_000)

    it.concurrent.each(Object.values(newest))('$source $id passes a full verification', async ({ source, id }) => {
      expect(await stack.run('verifyRestore', { source, recoveryPoint: id, depth: 'full' })).toMatchObject({ ok: true })
    })

    it.concurrent.each(samples)('%s is restored in place on a new server', async (source) => {
      const [sample, point] = [stack.samples[source], newest[source]]
      await sample?.destroy()
      const input = { source, recoveryPoint: point?.id ?? '', inPlace: true, safetyBackup: false, requestedBy: 'ana' } as const
      await stack.run('restore', { ...input, confirm: await fetchTargetFingerprint(stack.run, input) })
      expect(hash('sha256', (await sample?.contents()) ?? '')).toBe(point?.contents)
    })

    it.each(Object.entries(endOfWal))('%s is recovered to the end of its WAL', async (source, rows) => {
      const { connection, instance } = await stack.run('pointInTimeRecovery', { source, target: { endOfLog: true }, switchWal: false })
      const discard = () => holdfast(['--config', stack.configFile, 'instance', 'discard', source, instance ?? ''])
      expect(await queryValue(connection ?? '', ORDERS_SQL).finally(discard)).toBe(rows)
    })

    it('a new backup builds on the frozen ones, and the audit log stays intact', async () => {
      expect(await stack.run('backup', { source: 'files', verify: 'full' })).toMatchObject({ verification: { ok: true } })
      expect(await holdfast(['--config', stack.configFile, 'audit', 'verify'])).toMatchObject({ code: 0 })
    })
  })
})
