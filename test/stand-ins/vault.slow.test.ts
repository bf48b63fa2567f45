/** Tests that the stand-in for Vault and OpenBao matches the observed behaviour of the real servers. */
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { requestVault, type InitializedVault, fillVault, openStandIn, snapshotOf, unseal } from '../support/vault.ts'
import { startVaultStandIn } from '../support/stand-ins/vault/start.ts'
import { unpack } from '../support/stand-ins/vault/archive.ts'

const SNAPSHOT = 'sys/storage/raft/snapshot'

describe('the stand-in for OpenBao', () => {
  let dir: string
  let source: InitializedVault
  let other: InitializedVault
  beforeAll(async () => {
    dir = await mkdtemp(join(tmpdir(), 'holdfast-vault-'))
    ;[source, other] = await Promise.all([openStandIn({ dir }), openStandIn()])
    await fillVault(source)
  })
  afterAll(async () => {
    await Promise.all([source?.stop(), other?.stop()])
    await rm(dir, { recursive: true, force: true })
  })
  const secret = (url: string, token: string) => requestVault(url, token, 'GET', 'secret/data/api')

  it('returns different archives with equal checksums for two snapshots of an unchanged node', async () => {
    const [one, two] = [await snapshotOf(source), await snapshotOf(source)]
    expect(one.equals(two)).toBe(false)
    expect(unpack(one)['SHA256SUMS']).toEqual(unpack(two)['SHA256SUMS'])
    expect(Object.keys(unpack(one))).toEqual(['meta.json', 'state.bin', 'SHA256SUMS', 'SHA256SUMS.sealed'])
    expect((await fetch(`${source.url}/v1/${SNAPSHOT}`, { method: 'HEAD' })).status).toBe(405)
  })

  it('restores its own snapshot and stays unsealed', async () => {
    const archive = await snapshotOf(source)
    await requestVault(source.url, source.rootToken, 'DELETE', 'secret/metadata/api')
    expect((await secret(source.url, source.rootToken)).status).toBe(404)
    expect((await requestVault(source.url, source.rootToken, 'POST', SNAPSHOT, archive)).status).toBe(204)
    expect((await secret(source.url, source.rootToken)).status).toBe(200)
  })

  it('rejects corrupt snapshots with the real error messages, and keeps its data', async () => {
    const archive = await snapshotOf(source)
    const said = async (bytes: Buffer) => {
      const { status, body } = await requestVault(source.url, source.rootToken, 'POST', SNAPSHOT, bytes)
      expect(status).toBe(500)
      return body.errors?.join()
    }
    const flipped = Buffer.from(archive)
    flipped[1200] = (flipped[1200] ?? 0) ^ 1
    expect(await said(archive.subarray(0, -200))).toMatch(/unexpected EOF/)
    expect(await said(flipped)).toMatch(/hash check failed for "state.bin"/)
    expect(await said(Buffer.from('no archive at all'))).toMatch(/failed to decompress/)
    expect((await secret(source.url, source.rootToken)).status).toBe(200)
  })

  it('requires the read capability to take a snapshot and update to restore one', async () => {
    const { url, rootToken } = source
    const may = async (list: string) => {
      const rule = (path: string) => `path "${path}" { capabilities = [${list}] }\n`
      await requestVault(url, rootToken, 'PUT', 'sys/policies/acl/one', {
        policy: rule(SNAPSHOT) + rule(`${SNAPSHOT}-force`),
      })
      const { body } = await requestVault(url, rootToken, 'POST', 'auth/token/create', { policies: ['one'] })
      return String((body['auth'] as { client_token: string }).client_token)
    }
    const archive = await snapshotOf(source)
    const reader = await may('"read"')
    expect((await fetch(`${url}/v1/${SNAPSHOT}`, { headers: { 'x-vault-token': reader } })).status).toBe(200)
    expect((await requestVault(url, reader, 'POST', SNAPSHOT, archive)).status).toBe(403)
    const writer = await may('"update"')
    expect((await requestVault(url, writer, 'POST', SNAPSHOT, archive)).status).toBe(204)
    expect((await requestVault(url, 'nobody', 'GET', SNAPSHOT)).status).toBe(403)
  })

  it('restores a snapshot of another cluster only by force, and then needs the unseal keys of that cluster', async () => {
    const archive = await snapshotOf(source)
    const { status, body } = await requestVault(other.url, other.rootToken, 'POST', SNAPSHOT, archive)
    expect([status, body.errors?.join()]).toEqual([
      400,
      expect.stringMatching(/different set of unseal keys; use the snapshot-force API/),
    ])
    expect((await requestVault(other.url, other.rootToken, 'POST', `${SNAPSHOT}-force`, archive)).status).toBe(204)
    expect((await requestVault(other.url, '', 'GET', 'sys/seal-status')).body).toMatchObject({
      sealed: true,
      initialized: true,
    })
    expect((await unseal(other.url, other.keys)).body.errors?.join()).toMatch(/message authentication failed/)
    expect((await unseal(other.url, source.keys)).body).toMatchObject({ sealed: false })
    expect((await secret(other.url, source.rootToken)).status).toBe(200)
    expect((await secret(other.url, other.rootToken)).status).toBe(403)
  })

  it('keeps its data across a restart, and starts sealed', async () => {
    await source.stop()
    const again = await startVaultStandIn({ dir: source.dir })
    expect((await requestVault(again.url, '', 'GET', 'sys/seal-status')).body).toMatchObject({
      sealed: true,
      t: 2,
      n: 3,
    })
    await unseal(again.url, source.keys)
    expect((await secret(again.url, source.rootToken)).status).toBe(200)
    await again.stop()
  })
})
