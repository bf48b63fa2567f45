/**
 * Tests physical backups in an encrypted S3 repository over TLS, including a restore on a host that has only the
 * manifest and the keys.
 */
import { randomBytes } from 'node:crypto'
import { chmod, mkdtemp, readFile, realpath, stat, symlink } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, onTestFinished, test, vi } from 'vitest'
import { type S3Server, startS3 } from '../../../scripts/toolbox/s3.ts'
import { mapConcurrently } from '../../../src/util/concurrency/parallel.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import {
  openPhysicalSource,
  type PhysicalDriver,
  createPhysicalSource,
  withRestoredInstance,
  type PhysicalSource,
  quiet,
} from '../../support/physical.ts'
import { createVersionedBucket, markTime } from '../../support/thief.ts'
import { findProgram, lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { answer } from '../../support/cli.ts'
import { withCommandLines } from '../../support/spawned.ts'
import { writeRestoreConfig } from '../../../src/drivers/postgres-physical/pgbackrest/config-file.ts'

const cipherPass = randomBytes(24).toString('base64url')
let s3: S3Server
let thief: Awaited<ReturnType<typeof createVersionedBucket>>
let source: PhysicalSource
let point: Manifest
/** The command lines of all programs that the backup started. */
let seen: string

beforeAll(async () => {
  // SeaweedFS 4.18 does not work for pgBackRest's archive in a bucket with versioning.
  s3 = await startS3({ program: 'versitygw' })
  thief = await createVersionedBucket(s3, 'wal', false)
  source = await createPhysicalSource({
    cipherPass,
    live: true,
    config: { trialStart: false },
    repo: () => ({
      type: 's3',
      bucket: 'wal',
      endpoint: s3.endpoint,
      caFile: s3.caFile as string,
      accessKeyId: s3.accessKeyId,
      secretAccessKey: s3.secretAccessKey,
    }),
  })
  await source.cluster.query(
    `create table orders (id serial primary key, note text); insert into orders (note) select md5(n::text) from generate_series(1, 500) n`,
  )
  const { result, commandLines } = await withCommandLines(() => source.take('kept', 'full'))
  point = result
  seen = commandLines.join('\n')
})
afterAll(async () => {
  await source?.destroy()
  thief?.close()
  await s3?.stop()
})

/**
 * Creates a driver for a host that has no pgBackRest configuration other than the one that it derives from the
 * manifest.
 */
async function createUnconfiguredDriver(settings: Record<string, string>, manifest = point): Promise<PhysicalDriver> {
  const pgbackrestConfig = await writeRestoreConfig(
    manifest,
    source.artifacts,
    join(source.root, 'other-host'),
    settings,
  )
  return openPhysicalSource({ ...source.config, pgbackrestConfig }, source.cluster.connection())
}

test('stores the passphrase encrypted with age, and puts no secret in the manifest or on a command line', async () => {
  expect(point.artifacts.map(({ role, encryption }) => [role, encryption])).toEqual([
    ['passphrase', 'age'],
    ['wal', 'age'],
    ['settings', 'age'],
  ])
  expect(seen).toMatch(/pgbackrest .* backup$/m)
  for (const secret of [cipherPass, s3.secretAccessKey]) {
    expect(JSON.stringify(point)).not.toContain(secret)
    expect(seen).not.toContain(secret)
  }
  expect((await stat(source.configFile)).mode & 0o007).toBe(0)
})

test('the backup passes verification and has a recovery window', async () => {
  await withRestoredInstance(source, point, {}, async ({ target }) => {
    const checks = await source.driver.verify(quiet(), point, target, { depth: 'restore', checks: [] })
    expect(checks.filter(({ ok }) => !ok)).toEqual([])
    expect(checks.map(({ name }) => name)).toContain('table public.orders')
    expect(await readFile(join(target.dir, 'data/postgresql.auto.conf'), 'utf8')).not.toContain(cipherPass)
  })
  expect((await source.driver.pointInTime.window()).windows).toMatchObject([
    { timeline: 1, from: { label: point.reference?.label } },
  ])
})

test('another host restores the backup from the manifest, the age identity and the S3 credentials', async () => {
  const driver = await createUnconfiguredDriver({
    'repo1-s3-key': s3.accessKeyId,
    'repo1-s3-key-secret': s3.secretAccessKey,
  })
  await withRestoredInstance(source, point, { driver }, async ({ target }, rows) => {
    expect(await rows('select count(*)::int as n from orders')).toEqual([{ n: 500 }])
    const checks = await driver.verify(quiet(), point, target, { depth: 'restore', checks: [] })
    expect(checks.filter(({ ok }) => !ok)).toEqual([])
  })
})

test('a wrong passphrase, a missing passphrase and wrong S3 credentials have distinct error codes', async () => {
  const keys = { 'repo1-s3-key': s3.accessKeyId, 'repo1-s3-key-secret': s3.secretAccessKey }
  const restore = async (settings: Record<string, string>, manifest = point) =>
    withRestoredInstance(
      source,
      manifest,
      { driver: await createUnconfiguredDriver(settings, manifest) },
      async () => {},
    )
  await expect(restore({ ...keys, 'repo1-cipher-pass': 'another' })).rejects.toMatchObject({ code: 'KEY_WRONG' })
  await expect(restore(keys, { ...point, artifacts: [] })).rejects.toMatchObject({ code: 'KEY_MISSING' })
  await expect(restore({ ...keys, 'repo1-s3-key-secret': 'another' })).rejects.toMatchObject({
    code: 'STORE_DENIED',
  })
})

/** Returns a driver that reads the repository as it was at that time, as `viewConfigAsOf` configures it. */
const openView = (asOf: string) =>
  openPhysicalSource(Object.assign({ asOf }, source.config), source.cluster.connection())

test('--as-of is refused if pgBackRest is too old', async ({ skip }) => {
  const { versions } = await source.driver.preflight(quiet())
  skip(String(versions['pgbackrest']) >= '2.54')
  const refusal = { code: 'STORE_UNSUPPORTED', next: expect.stringContaining('pgBackRest 2.54 or later') }
  await expect(openView(new Date().toISOString()).pointInTime.window()).rejects.toMatchObject(refusal)
})

describe('in a bucket with versioning', () => {
  const countRows = (driver: PhysicalDriver) =>
    withRestoredInstance(source, point, { driver, to: { endOfLog: true } }, (_, rows) =>
      rows('select count(*)::int as n from orders'),
    )
  let earlier: string
  beforeAll(async () => {
    for (const note of ['earlier', 'later']) {
      await source.cluster.query(`insert into orders (note) values ('${note}')`)
      await source.driver.pointInTime.switchWal()
      earlier ??= await markTime()
    }
  })

  async function useNewestPgbackrest() {
    const bin = await mkdtemp(join(source.root, 'bin-'))
    await chmod(bin, 0o755)
    await symlink(await realpath(findProgram('pgbackrest-newest')), join(bin, 'pgbackrest'))
    vi.stubEnv('PATH', `${bin}:${process.env['PATH']}`)
    onTestFinished(() => void vi.unstubAllEnvs())
  }

  test.skipIf(!lookUpProgram('pgbackrest-newest'))(
    '--as-of replays only the WAL that was archived at that time',
    async () => {
      await useNewestPgbackrest()
      expect(await countRows(openView(earlier))).toEqual([{ n: 501 }])
    },
  )

  test('undelete brings back the backup and the WAL that a thief has hidden', async () => {
    const asOf = await markTime()
    await mapConcurrently(await thief.listKeys(), thief.hide)
    await thief.overwrite('pgbackrest/backup/orders/backup.info')
    const keys = { AWS_ACCESS_KEY_ID: s3.accessKeyId, AWS_SECRET_ACCESS_KEY: s3.secretAccessKey }
    const env = { ...keys, AWS_ENDPOINT_URL: s3.endpoint, AWS_CA_BUNDLE: s3.caFile ?? '' }
    await answer(['repository', 'undelete', 's3://wal/pgbackrest', '--as-of', asOf, '--yes'], 0, env)
    expect(await countRows(source.driver)).toEqual([{ n: 502 }])
  })

  test.skipIf(!lookUpProgram('pgbackrest-newest'))(
    'a cluster that is restored in place with --as-of archives a new timeline',
    async () => {
      const live = bindInPlace(openView(await markTime()), source.artifacts, source.scratch())
      await source.cluster.query('delete from orders')
      await source.driver.pointInTime.switchWal()
      await useNewestPgbackrest()
      const confirm = await live.fingerprint()
      await live.check(point, confirm, { endOfLog: true })
      const { staged } = await live.stage(point, { endOfLog: true })
      expect((await live.commit(point, confirm, staged)).warnings).toBeUndefined()
      expect(await source.cluster.query('select count(*)::int as n from orders')).toEqual([{ n: 502 }])
      await expect(live.check(point, await live.fingerprint())).rejects.toThrow('its WAL archive has a later timeline')
    },
  )
})
