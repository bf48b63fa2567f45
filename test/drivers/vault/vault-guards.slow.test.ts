/**
 * Tests the safeguards specific to Vault: archive integrity, unseal keys, and clear reporting when no restore was
 * verified.
 */
import { mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import canonicalize from 'canonicalize'
import { afterAll, assert, beforeAll, describe, expect, it } from 'vitest'
import { parse } from 'yaml'
import { sourceSchema } from '../../../src/config/schema.ts'
import type { Progress } from '../../../src/core/progress.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { Source } from '../../../src/drivers/source.ts'
import { validateSnapshotFile } from '../../../src/drivers/vault/snapshot-archive.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { run } from '../../../src/util/process/run.ts'
import {
  contextFor,
  failures,
  nextRequest,
  openRepository,
  type Repository,
  takePoint,
} from '../../conformance/driver.ts'
import { pack, sumsOf } from '../../support/stand-ins/vault/archive.ts'
import {
  requestVault,
  backupToken,
  contentsOfVault,
  type InitializedVault,
  fillVault,
  isSealed,
  openStandIn,
  openVault,
  scratchFor,
  unseal,
  vaultConfig,
  vaultDriver,
} from '../../support/vault.ts'

const PATH = '/v1/sys/storage/raft/snapshot'

describe('the Vault driver', () => {
  let source: InitializedVault
  let other: InitializedVault
  let repository: Repository
  let driver: Source
  let manifest: Manifest
  let token: string
  let dir: string
  beforeAll(async () => {
    ;[source, other, repository, dir] = await Promise.all([
      openVault(),
      openVault(),
      openRepository(),
      mkdtemp(join(tmpdir(), 'holdfast-vault-')),
    ])
    await fillVault(source)
    token = await backupToken(source)
    driver = vaultDriver(vaultConfig(source.url, token, { sealKeys: ['the safe in Bern'] }))
    const taken = await takePoint(driver, repository, nextRequest())
    // Sort the keys, as in a manifest that is read from a repository.
    manifest = JSON.parse(canonicalize(taken) ?? '') as Manifest
  })
  afterAll(async () => {
    await Promise.all([source?.stop(), other?.stop()])
    for (const one of [dir, repository?.dir]) if (one) await rm(one, { recursive: true, force: true })
  })
  const artifacts = () => createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
  const newRequest = () => ({
    context: contextFor(),
    manifest,
    artifacts: artifacts(),
    dir: join(dir, crypto.randomUUID()),
  })
  const over = async ({ inPlace }: Source, mode?: 'replace') => {
    assert(inPlace)
    const request = { ...newRequest(), options: { mode } }
    const confirm = await inPlace.fingerprint(contextFor())
    await inPlace.check(request, confirm)
    const { staged } = await inPlace.stage(request)
    const commit = () => inPlace.commit(request, confirm, staged)
    return { again: commit, swapped: await commit() }
  }

  it('records the seal and the snapshot index in the manifest, but no tokens, unseal keys or secret paths', () => {
    expect(manifest.inventory).toMatchObject({
      seal: { type: 'shamir', threshold: 2, shares: 3, keys: 'the safe in Bern' },
      snapshot: { term: expect.any(Number), index: expect.any(Number) },
      'keys of secret/': { keys: 3 },
    })
    const text = JSON.stringify(manifest)
    for (const secret of [token, ...source.keys, source.rootToken, 'db/orders']) expect(text).not.toContain(secret)
  })

  it('fails with a retryable error if the snapshot download is interrupted', async () => {
    const faulty = await openStandIn()
    await faulty.fail({ path: PATH, method: 'GET', cutAfterBytes: 700 })
    const broken = vaultDriver(vaultConfig(faulty.url, faulty.rootToken))
    await expect(takePoint(broken, repository, nextRequest())).rejects.toMatchObject({ retryable: true })
    await faulty.stop()
  })

  it('is not verifiable if no scratch server is configured, although the archive is valid', async () => {
    const place = join(dir, 'offline')
    const { target } = await driver.restore(contextFor(), manifest, artifacts(), { dir: place })
    await expect(driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] })).rejects.toMatchObject({
      code: 'NOT_VERIFIABLE',
      message: expect.stringContaining('no scratch server'),
    })
    await driver.destroy({ dir: place })
  })

  it('refuses a scratch server that is the source itself, and leaves the source unchanged', async () => {
    const before = await contentsOfVault(source)
    const url = source.url.replace('127.0.0.1', 'localhost')
    const same = vaultDriver(vaultConfig(source.url, token, { scratch: { ...scratchFor(source, source), url } }))
    await expect(same.restore(contextFor(), manifest, artifacts(), { dir: join(dir, 'same') })).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
    })
    expect(await contentsOfVault(source)).toBe(before)
  })

  it('does not seal the source if it is named as the scratch server and the restore is cancelled', async () => {
    const same = vaultDriver(vaultConfig(source.url, token, { scratch: scratchFor(source, source) }))
    const cancel = new AbortController()
    // Abort during the first request, after the phase has begun.
    const onProgress = ({ phase }: Progress) =>
      void (phase === 'unseal scratch server' && setImmediate(() => cancel.abort()))
    const restoring = same.restore({ signal: cancel.signal, onProgress }, manifest, artifacts(), {
      dir: join(dir, 'cancelled'),
    })
    await expect(restoring).rejects.toMatchObject({ code: 'CANCELLED' })
    expect(await isSealed(source.url)).toBe(false)
  })

  it('fails verification with wrong unseal keys, and leaves the scratch server sealed', async () => {
    const scratch = await openVault()
    const wrong = vaultDriver(
      vaultConfig(source.url, token, { scratch: { ...scratchFor(source, scratch), unsealKeys: other.keys } }),
    )
    const place = join(dir, 'wrong')
    const { target } = await wrong.restore(contextFor(), manifest, artifacts(), { dir: place })
    const checks = await wrong.verify(contextFor(), manifest, target, { depth: 'full', checks: [] })
    expect(failures(checks)).toEqual([
      expect.objectContaining({
        name: 'restored on a server',
        actual: expect.stringMatching(/Cannot unseal the scratch server/),
      }),
    ])
    expect(await isSealed(scratch.url)).toBe(true)
    await wrong.destroy({ dir: place })
    await scratch.stop()
  })

  it('restores in place on the same cluster without sealing it, and the commit is idempotent', async () => {
    const before = await contentsOfVault(source)
    await requestVault(source.url, source.rootToken, 'DELETE', 'sys/mounts/secret')
    const { swapped, again } = await over(driver)
    expect(swapped?.warnings).toBeUndefined()
    await again()
    expect(await contentsOfVault(source)).toBe(before)
    await expect(driver.inPlace?.check(newRequest(), 'another')).rejects.toMatchObject({ code: 'CONFIRM_MISMATCH' })
  })

  it('restores to another cluster only with mode replace, names the required keys and leaves it sealed', async () => {
    const elsewhere = vaultDriver(vaultConfig(other.url, other.rootToken))
    await expect(over(elsewhere)).rejects.toThrow(/ORIGINAL unseal keys.*the safe in Bern/)
    expect(await isSealed(other.url)).toBe(false)
    const { swapped, again } = await over(elsewhere, 'replace')
    expect(swapped?.notes?.join('\n')).toMatch(/sealed: unseal it with 2 of the 3 ORIGINAL unseal keys/)
    expect(await isSealed(other.url)).toBe(true)
    expect(await again()).toEqual(swapped)
    await unseal(other.url, source.keys)
    expect(await contentsOfVault({ url: other.url, rootToken: source.rootToken })).toBe(await contentsOfVault(source))
  })

  it('prints the required policy if the token lacks permissions', async () => {
    const { body } = await requestVault(source.url, source.rootToken, 'POST', 'auth/token/create', {
      policies: ['none'],
    })
    const poor = vaultDriver(vaultConfig(source.url, String((body['auth'] as { client_token: string }).client_token)))
    const { checks } = await poor.preflight(contextFor())
    expect(checks.filter(({ ok, required }) => required && !ok)).toEqual([
      expect.objectContaining({
        next: expect.stringContaining('path "sys/storage/raft/snapshot" { capabilities = ["read"] }'),
      }),
    ])
    expect(checks.map(({ next }) => next).join()).toContain('snapshot-force" { capabilities = ["create", "update"] }')
  })
})

const README = await readFile('docs/drivers/vault.md', 'utf8')
const META = Buffer.from(JSON.stringify({ Index: 7, Term: 2, Configuration: { Servers: [{ Address: 'a:8201' }] } }))
const STATE = Buffer.alloc(300_000, 'state')
const SUMS = Buffer.from(sumsOf({ 'meta.json': META, 'state.bin': STATE }))

describe('Raft snapshot validation', () => {
  let dir: string
  beforeAll(async () => {
    dir = await mkdtemp(join(tmpdir(), 'holdfast-vault-archive-'))
  })
  afterAll(() => rm(dir, { recursive: true, force: true }))
  const written = async (bytes: Buffer) => {
    const file = join(dir, 'raft.snap')
    await writeFile(file, bytes)
    return file
  }
  const whole = () =>
    pack({ 'meta.json': META, 'state.bin': STATE, SHA256SUMS: SUMS, 'SHA256SUMS.sealed': Buffer.from('sealed') })

  it('returns the index, term, servers and state size of a valid snapshot', async () => {
    expect(await validateSnapshotFile(await written(whole()))).toMatchObject({
      index: 7,
      term: 2,
      servers: 'a:8201',
      'state bytes': 300_000,
    })
  })

  it('rejects a member with a wrong SHA-256, even if the gzip stream is valid', async () => {
    const other = Buffer.from(STATE)
    other[1000] = 0
    const bytes = pack({ 'meta.json': META, 'state.bin': other, SHA256SUMS: SUMS })
    await expect(validateSnapshotFile(await written(bytes))).rejects.toMatchObject({
      code: 'INTEGRITY',
      message: expect.stringMatching(/the SHA-256 of state\.bin is wrong/),
    })
  })

  it('rejects missing members, missing checksums, truncation and files that are not archives', async () => {
    const bad = [
      pack({ 'meta.json': META, SHA256SUMS: SUMS }),
      pack({ 'meta.json': META, 'state.bin': STATE }),
      pack({ 'meta.json': META, 'state.bin': STATE, SHA256SUMS: Buffer.from(sumsOf({ 'meta.json': META })) }),
      whole().subarray(0, -20),
      Buffer.from('{"errors":["internal error"]}'),
      Buffer.alloc(0),
    ]
    for (const bytes of bad)
      await expect(validateSnapshotFile(await written(bytes))).rejects.toMatchObject({ code: 'INTEGRITY' })
  })

  it('can be done manually with the command in the README', async () => {
    await written(whole())
    const line = README.split('\n').find((one) => one.startsWith('mkdir raft')) ?? ''
    expect((await run({ program: 'sh', args: ['-c', line], cwd: dir })).stdout.toString()).toMatch(/state\.bin: OK/)
  })
})

describe('the Vault README', () => {
  it('shows a valid configuration', () => {
    const yaml = /```yaml\n(.*?)```/s.exec(README)?.[1] ?? ''
    const { sources } = parse(yaml) as { sources: Record<string, unknown> }
    expect(sourceSchema.parse(sources['secrets'])).toMatchObject({
      driver: 'vault',
      scratch: { unsealKeys: { length: 3 } },
    })
  })
})
