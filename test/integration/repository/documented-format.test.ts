/** Runs the commands in docs/format.md verbatim, using only the repository and the keys, without Holdfast. */
import { execFile } from 'node:child_process'
import { randomBytes } from 'node:crypto'
import { copyFile, mkdir, mkdtemp, readdir, readFile, rm, truncate, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { promisify } from 'node:util'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { findProgram } from '../../../scripts/toolbox/find.ts'
import { createCluster } from '../../../scripts/toolbox/postgres.ts'
import { canonicalBytes } from '../../../src/repository/catalog/signing.ts'
import { dataPrefix, manifestKey, parsePointKey } from '../../../src/repository/catalog/layout.ts'
import { auditRecordSchema } from '../../../src/core/records/audit-record.ts'
import {
  artifactSchema,
  holdSchema,
  keyRotationRecordSchema,
  type Manifest,
  manifestSchema,
  referenceSchema,
} from '../../../src/core/records/schemas.ts'
import { setMemberSchema, setRecordSchema } from '../../../src/core/points/sets.ts'
import {
  buildAgeHeader,
  readAgeHeader,
  readAgeIdentities,
  unwrapFileKey,
} from '../../../src/repository/stream/key-rotation.ts'
import { createArtifactSink } from '../../../src/repository/stream/artifact-sink.ts'
import { createFolderStore } from '../../../src/repository/stores/folder/store.ts'
import { createMemoryStore } from '../../support/memory-store.ts'
import { readObject } from '../../../src/repository/stores/store.ts'
import { pushWal } from '../../../src/repository/wal/push.ts'
import { walRecordSchema } from '../../../src/repository/wal/layout.ts'
import { makeIdentity } from '../../support/age.ts'
import { createArchive, segmentBytes } from '../../support/archive.ts'
import { addPoint, manifestOf, signer, SIGNING } from '../../support/catalog.ts'
import { addChunkIndex, openDeltas } from '../../support/deltas.ts'
import { commandOf } from '../../support/format.ts'
import { verificationRecordSchema } from '../../../src/core/records/verification-record.ts'

const FORMAT = join(import.meta.dirname, '../../../docs/format.md')
const ID = '20251018_214530_manual'
const exec = promisify(execFile)

describe('docs/format.md', () => {
  let dir: string
  const shell = async (name: string, env: Record<string, string>, cwd = dir) =>
    exec('bash', ['-eu', '-o', 'pipefail', '-c', await commandOf(name)], { cwd, env: { ...process.env, ...env } })

  beforeAll(async () => {
    dir = await mkdtemp(join(tmpdir(), 'holdfast-format-'))
    await mkdir(join(dir, 'data'))
  })
  afterAll(() => rm(dir, { recursive: true }))

  it('has an openssl command that verifies a manifest and detects a modification', async () => {
    const store = createMemoryStore()
    const manifest = await addPoint(store, ID, { description: 'before "the" migration, with ümlauts\n', tags: ['a/b'] })
    await writeFile(join(dir, 'manifest.json'), await readObject(store, manifestKey('orders', ID)))
    expect((await shell('verify', { PUBLIC_KEY: SIGNING.publicKey })).stdout).toMatch('Signature Verified Successfully')
    await writeFile(join(dir, 'manifest.json'), canonicalBytes({ ...signer.sign(manifest), sizeBytes: 1 }))
    await expect(shell('verify', { PUBLIC_KEY: SIGNING.publicKey })).rejects.toMatchObject({ code: 1 })
  })

  it('has a command that restores a dump with standard tools and fails on a truncated dump', async () => {
    const keygen = await exec(findProgram('age-keygen'), ['-o', join(dir, 'identity.txt')])
    const recipient = /age1\w+/.exec(keygen.stderr)?.[0] ?? ''
    const cluster = await createCluster({ dbname: 'source' })
    try {
      await cluster.query(
        'create table orders as select n, repeat(md5(n::text), 9) as note from generate_series(1, 5000) n',
        'source',
      )
      const dump = `pg_dump -Fc -Z0 -d "$SOURCE" | zstd -q | age -e -r ${recipient} > data/database.zst.age`
      await exec('bash', ['-eu', '-o', 'pipefail', '-c', dump], {
        cwd: dir,
        env: { ...process.env, SOURCE: cluster.connection('source') },
      })
      await cluster.query('create database restored')
      await shell('restore', { DATABASE: cluster.connection('restored') })
      expect(await cluster.query('select count(*)::int as count from orders', 'restored')).toEqual([{ count: 5000 }])

      const whole = await readFile(join(dir, 'data/database.zst.age'))
      await writeFile(join(dir, 'data/database.zst.age'), whole.subarray(0, whole.length - 100))
      await cluster.query('create database cut')
      await expect(shell('restore', { DATABASE: cluster.connection('cut') })).rejects.toMatchObject({
        code: expect.any(Number),
      })
    } finally {
      await cluster.destroy()
    }
  })

  it('has a command that restores a dump with the new identity after key rotation', async () => {
    const [old, next] = [await makeIdentity(dir, 'old.txt'), await makeIdentity(dir, 'identity.txt')]
    const store = createMemoryStore()
    const cluster = await createCluster({ dbname: 'source' })
    try {
      await cluster.query(
        'create table orders as select n, repeat(md5(n::text), 9) as note from generate_series(1, 5000) n',
        'source',
      )
      const sink = createArtifactSink({
        store,
        prefix: dataPrefix('orders', ID),
        attempt: 1,
        recipients: [old.recipient],
      })
      const dump = { program: 'pg_dump', args: ['-Fc', '-Z0', '-d', cluster.connection('source')] }
      const artifact = await sink.store({ part: 'database', role: 'database', required: true, stages: [dump] })
      const fileKey =
        unwrapFileKey(await readAgeHeader(store, artifact.key), await readAgeIdentities(old.file), artifact.key) ??
        Buffer.alloc(0)
      const headers = [{ key: artifact.key, header: buildAgeHeader(fileKey, [next.recipient]).toString() }]
      await writeFile(join(dir, 'data/database.zst.age'), await readObject(store, artifact.key))
      await mkdir(join(dir, 'keys'))
      await writeFile(join(dir, 'keys/1.json'), canonicalBytes(signer.sign({ recipients: [next.recipient], headers })))
      await writeFile(join(dir, 'manifest.json'), JSON.stringify({ id: ID }))
      await cluster.query('create database rotated')
      await expect(shell('restore', { DATABASE: cluster.connection('rotated') })).rejects.toMatchObject({
        stderr: expect.stringContaining('no identity matched'),
      })
      await shell('keys', {})
      await shell('restore', { DATABASE: cluster.connection('rotated') }, join(dir, 'rotated', ID))
      expect(await cluster.query('select count(*)::int as count from orders', 'rotated')).toEqual([{ count: 5000 }])
    } finally {
      await cluster.destroy()
    }
  })

  it('has a command that rebuilds deltas and joins segments, also with only the key of a rotation', async () => {
    const root = join(dir, 'deltas')
    await mkdir(root)
    const [store, identity] = [await createFolderStore(root), await makeIdentity(root)]
    const take = async (id: string, parts: Record<string, Buffer>, base?: Manifest) => {
      const options = { store, prefix: dataPrefix('orders', id), attempt: 1, recipients: [identity.recipient] }
      const sink = createArtifactSink({ ...options, deltas: await openDeltas(store, base) })
      const stored = Object.entries(parts).map(([part, bytes]) => {
        const writer = sink.openChunked({ part, role: 'data', required: true, segmentBytes: 200_000 })
        writer.write(bytes)
        return writer.end()
      })
      return addChunkIndex(sink, manifestOf('orders', id, (await Promise.all(stored)).flat()), base)
    }
    const [noise, text, kept] = [
      randomBytes(600_000),
      Buffer.from(randomBytes(300_000).toString('hex')),
      randomBytes(1000),
    ]
    const full = await take('20251017_214530_manual', { changed: Buffer.concat([noise, text]), kept })
    const earlier = Buffer.concat([
      noise.subarray(5000),
      randomBytes(300_000),
      text.subarray(0, 500_000),
      Buffer.from('the end'),
    ])
    const link = await take('20251017_224530_manual', { changed: earlier, kept }, full)
    const changed = Buffer.concat([earlier.subarray(0, 700_000), randomBytes(100), earlier.subarray(700_000)])
    const delta = await take(ID, { changed, 'folder/kept': kept }, link)
    expect([link.storedBytes < 400_000, delta.storedBytes < 100_000]).toEqual([true, true])

    const cwd = join(root, 'holdfast/v1/orders', ID)
    await writeFile(join(cwd, 'manifest.json'), JSON.stringify(delta))
    await copyFile(identity.file, join(cwd, 'identity.txt'))
    await exec('bash', ['-eu', '-c', await commandOf('unpack')], { cwd })
    expect((await readFile(join(cwd, 'plain/changed'))).equals(changed)).toBe(true)
    expect(await readFile(join(cwd, 'plain/folder/kept'))).toEqual(kept)

    const [next, other] = [await makeIdentity(root, 'next.txt'), await makeIdentity(root, 'other.txt')]
    const identities = await readAgeIdentities(identity.file)
    for (const { id, artifacts } of [full, link, delta])
      for (const [index, { recipient }] of [other, next, other].entries()) {
        const rotate = async ({ key }: { key: string }) => {
          const fileKey = unwrapFileKey(await readAgeHeader(store, key), identities, key) ?? Buffer.alloc(0)
          return { key, header: buildAgeHeader(fileKey, [recipient]).toString() }
        }
        const headers = await Promise.all(artifacts.filter(({ key }) => key.includes(id)).map(rotate))
        const record = Buffer.from(JSON.stringify({ recipients: [recipient], headers }))
        await store.put(`holdfast/v1/orders/${id}/keys/${index}.json`, record, { ifAbsent: true })
      }
    await copyFile(next.file, join(cwd, 'identity.txt'))
    await shell('keys', {}, cwd)
    await shell('unpack', {}, join(cwd, 'rotated', ID))
    expect((await readFile(join(cwd, 'rotated', ID, 'plain/changed'))).equals(changed)).toBe(true)
  })

  it('has a command that extracts an archived WAL file, and exits with 1 if missing and 200 if truncated', async () => {
    const archive = await createArchive()
    try {
      const store = await createFolderStore(archive.dir)
      const body = segmentBytes()
      const NAME = '000000010000000000000003'
      await pushWal(archive.on(store), await archive.file(NAME, body))
      const cwd = join(archive.dir, 'holdfast/wal/v1/shop')
      await copyFile(archive.identity.file, join(cwd, 'identity.txt'))
      const open = async (name: string) =>
        exec('bash', ['-eu', '-o', 'pipefail', '-c', await commandOf('wal')], {
          cwd,
          env: { ...process.env, NAME: name, TO: 'opened' },
        })
      await open(NAME)
      expect((await readFile(join(cwd, 'opened'))).equals(body)).toBe(true)
      await expect(open('000000010000000000000004')).rejects.toMatchObject({ code: 1 })

      const [object = ''] = (await readdir(join(cwd, '00000001', NAME))).filter((file) => file.endsWith('.age'))
      await truncate(join(cwd, '00000001', NAME, object), 1000)
      await expect(open(NAME)).rejects.toMatchObject({ code: 200 })
    } finally {
      await archive.destroy()
    }
  })

  it('documents every field of every record and every kind of object key', async () => {
    const text = await readFile(FORMAT, 'utf8')
    for (const schema of [
      manifestSchema,
      verificationRecordSchema,
      holdSchema,
      keyRotationRecordSchema,
      auditRecordSchema,
      artifactSchema,
      referenceSchema,
      setRecordSchema,
      setMemberSchema,
      walRecordSchema,
    ]) {
      for (const field of Object.keys(schema.shape)) expect(text).toContain(`\`${field}`)
    }
    for (const kind of ['manifest', 'data', 'verification', 'hold', 'keys', 'reservation']) {
      const keys = [...text.matchAll(/^holdfast\/v1\/<source>\/<id>\/(\S+)/gm)].map(
        ([, rest = '']) =>
          parsePointKey(
            `holdfast/v1/orders/${ID}/${rest.replace('<time>', '20251018T214530000Z').replace(/<[^>]+>/g, 'x')}`,
          )?.kind,
      )
      expect(keys).toContain(kind)
    }
  })
})
