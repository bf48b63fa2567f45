/**
 * Tests that a restore in place targets the active node, and succeeds only after confirming that the server applied the
 * snapshot.
 */
import { once } from 'node:events'
import { mkdtemp, rm } from 'node:fs/promises'
import { createServer, type Server } from 'node:http'
import type { AddressInfo } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, assert, beforeAll, beforeEach, describe, expect, it, onTestFinished } from 'vitest'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { openCommitJournal } from '../../../src/drivers/vault/in-place.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { contextFor, nextRequest, openRepository, type Repository, takePoint } from '../../conformance/driver.ts'
import {
  requestVault,
  backupToken,
  type InitializedVault,
  fillVault,
  openVault,
  unseal,
  VAULTS,
  vaultConfig,
  vaultDriver,
} from '../../support/vault.ts'

describe.each(VAULTS)('a restore in place of %s', (program) => {
  let active: InitializedVault
  let repository: Repository
  let manifest: Manifest
  let token: string
  let dir: string
  beforeAll(async () => {
    ;[active, repository, dir] = await Promise.all([
      openVault(undefined, program),
      openRepository(),
      mkdtemp(join(tmpdir(), 'hfa-')),
    ])
    await fillVault(active)
    token = await backupToken(active)
    manifest = await takePoint(vaultDriver(vaultConfig(active.url, token)), repository, nextRequest())
  })
  afterAll(async () => {
    await active?.stop()
    for (const one of [dir, repository?.dir]) if (one) await rm(one, { recursive: true, force: true })
  })
  // Only a value changes, so the names of mounts and keys cannot tell whether the restore happened.
  const change = () =>
    requestVault(active.url, active.rootToken, 'POST', 'secret/data/api', { data: { password: 'changed' } })
  const password = async () =>
    (await requestVault(active.url, active.rootToken, 'GET', 'secret/data/api')).body.data?.['data']
  beforeEach(change)

  /**
   * A node that forwards to the real server, except for `sys/leader` and restore requests, which it records and drops.
   */
  async function recordingNode(leader?: object): Promise<{ url: string; restores: string[] }> {
    const restores: string[] = []
    const server: Server = createServer(async (request, response) => {
      const path = (request.url ?? '').slice('/v1/'.length)
      const body = Buffer.concat((await request.toArray()) as Buffer[])
      if (path.startsWith('sys/storage/raft/snapshot')) {
        restores.push(path)
        // Any write advances the Raft index, as a restore does.
        await change()
        return void response.writeHead(204).end()
      }
      const sent = String(request.headers['x-vault-token'])
      const reply = await requestVault(
        active.url,
        sent,
        request.method ?? 'GET',
        path,
        body.length > 0 ? body : undefined,
      )
      response.writeHead(reply.status).end(JSON.stringify({ ...reply.body, ...(path === 'sys/leader' && leader) }))
    })
    await once(server.listen(0, '127.0.0.1'), 'listening')
    onTestFinished(() => void server.close().closeAllConnections())
    return { url: `http://127.0.0.1:${(server.address() as AddressInfo).port}`, restores }
  }

  async function stage(url: string, more: Record<string, unknown> = {}) {
    const { inPlace } = vaultDriver(vaultConfig(url, token, more))
    assert(inPlace)
    const artifacts = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
    const request = { context: contextFor(), manifest, artifacts, dir: join(dir, crypto.randomUUID()) }
    const confirm = await inPlace.fingerprint(contextFor())
    const { staged } = await inPlace.stage(request)
    return { dir: request.dir, commit: () => inPlace.commit(request, confirm, staged) }
  }

  it('sends the snapshot to the active node when url is a standby', async () => {
    const standby = await recordingNode({ is_self: false, leader_address: active.url })
    const result = await (await stage(standby.url)).commit()
    expect(standby.restores).toEqual([])
    expect(result.warnings).toBeUndefined()
    expect(await password()).toEqual({ password: 'of api' })
  })

  it('sends nothing while the cluster has no active node', async () => {
    const standby = await recordingNode({ is_self: false, leader_address: '' })
    await expect((await stage(standby.url)).commit()).rejects.toThrow(/the cluster has no active node/)
    expect(standby.restores).toEqual([])
  })

  it('fails if the server accepts the snapshot without applying it', async () => {
    const node = await recordingNode()
    // The timeout must be long enough for the upload, so that it expires only while waiting for confirmation.
    const { commit } = await stage(node.url, { timeouts: { snapshot: '15s' } })
    await expect(commit()).rejects.toMatchObject({
      code: 'VERIFY_FAILED',
      message: expect.stringContaining('Cannot confirm'),
    })
    expect(node.restores).toHaveLength(1)
  })

  it('does not repeat a restore whose response was lost, and keeps later writes', async () => {
    let uploads = 0
    const server: Server = createServer(async (request, response) => {
      const path = (request.url ?? '').slice('/v1/'.length)
      const body = Buffer.concat((await request.toArray()) as Buffer[])
      const sent = String(request.headers['x-vault-token'])
      const reply = await requestVault(
        active.url,
        sent,
        request.method ?? 'GET',
        path,
        body.length > 0 ? body : undefined,
      )
      if (path.startsWith('sys/storage/raft/snapshot') && ++uploads === 1) return void response.destroy()
      response.writeHead(reply.status).end(JSON.stringify(reply.body))
    })
    await once(server.listen(0, '127.0.0.1'), 'listening')
    onTestFinished(() => void server.close().closeAllConnections())
    const { commit } = await stage(`http://127.0.0.1:${(server.address() as AddressInfo).port}`)
    await expect(commit()).rejects.toMatchObject({ retryable: true })
    await expect.poll(() => password().catch(() => undefined), { timeout: 60_000 }).toEqual({ password: 'of api' })
    await change()
    await commit()
    expect(uploads).toBe(1)
    expect(await password()).toEqual({ password: 'changed' })
  })

  it('does not treat a sealed server as success if the earlier attempt sent no snapshot', async () => {
    const staged = await stage(active.url)
    await openCommitJournal(staged.dir).write({ url: active.url })
    await requestVault(active.url, active.rootToken, 'PUT', 'sys/seal')
    onTestFinished(async () => void (await unseal(active.url, active.keys)))
    await expect(staged.commit()).rejects.toMatchObject({ code: 'VERIFY_FAILED', retryable: false })
  })
})
