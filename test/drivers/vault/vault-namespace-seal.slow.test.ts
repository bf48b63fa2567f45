/**
 * An OpenBao source with a namespace and a transit seal. The tests share their servers, and the last test breaks the
 * seal.
 */
import { randomBytes } from 'node:crypto'
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { startVault, type VaultServer } from '../../../scripts/toolbox/vault.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { Source } from '../../../src/drivers/source.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import {
  contextFor,
  failures,
  nextRequest,
  openRepository,
  type Repository,
  takePoint,
} from '../../conformance/driver.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { vaultConfig, vaultDriver } from '../../support/vault.ts'

const POLICY = `
path "sys/storage/raft/snapshot" { capabilities = ["read", "create", "update"] }
path "team/sys/mounts" { capabilities = ["read"] }
path "team/sys/auth" { capabilities = ["read"] }
path "team/secret/metadata/*" { capabilities = ["list"] }`

describe.skipIf(!lookUpProgram('bao'))('OpenBao with a namespace and a transit seal', () => {
  let transit: VaultServer
  let source: VaultServer
  let scratch: VaultServer
  let repository: Repository
  let dir: string
  let sealToken: string
  let limitedToken: string
  const createToken = async (server: VaultServer, policy: string) => {
    const reply = await server.request('POST', 'auth/token/create', { policies: [policy] })
    return (reply as { auth: { client_token: string } }).auth.client_token
  }
  beforeAll(async () => {
    repository = await openRepository()
    dir = await mkdtemp(join(tmpdir(), 'holdfast-vault-'))
    transit = await startVault({ program: 'bao' })
    await transit.request('POST', 'sys/mounts/transit', { type: 'transit' })
    await transit.request('POST', 'transit/keys/seal', {})
    sealToken = await createToken(transit, 'root')
    const seal = { transit: { address: transit.url, token: sealToken, key_name: 'seal', mount_path: 'transit/' } }
    ;[source, scratch] = await Promise.all([startVault({ program: 'bao', seal }), startVault({ program: 'bao', seal })])
    await source.request('POST', 'sys/namespaces/team', {})
    await source.request('POST', 'team/sys/mounts/secret', { type: 'kv', options: { version: '2' } })
    // A newly mounted engine briefly rejects all requests.
    const write = () =>
      source.request('POST', 'team/secret/data/db', { data: { password: 'one' } }).catch(() => undefined)
    await until(write, { timeoutMs: 30_000, label: 'the KV engine' })
    await source.request('PUT', 'sys/policies/acl/holdfast', { policy: POLICY })
    limitedToken = await createToken(source, 'holdfast')
  })
  afterAll(async () => {
    await Promise.all([source?.stop(), scratch?.stop(), transit?.stop()])
    for (const path of [dir, repository?.dir]) if (path) await rm(path, { recursive: true, force: true })
  })

  const openDriver = (token = source.token, unsealKeys = source.unsealKeys) => {
    const access = { url: scratch.url, token: scratch.token, restoredToken: source.token, unsealKeys }
    return vaultDriver(vaultConfig(source.url, token, { namespace: 'team', scratch: access }))
  }
  const backUp = (driver = openDriver()) => takePoint(driver, repository, nextRequest())
  const restore = (driver: Source, manifest: Manifest, name: string) => {
    const artifacts = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
    return driver.restore(contextFor(), manifest, artifacts, { dir: join(dir, name) })
  }
  const restoreInPlace = async (driver: Source, manifest: Manifest) => {
    const live = bindInPlace(driver, repository, join(dir, 'in-place'))
    return live.commit(manifest, await live.fingerprint(), (await live.stage(manifest)).staged)
  }

  it.each(['limited', 'root'])('backs up, verifies and restores the namespace with a %s token', async (kind) => {
    const driver = openDriver(kind === 'root' ? source.token : limitedToken)
    const { checks } = await driver.preflight(contextFor())
    expect(checks.filter(({ ok, name }) => !ok && !name.includes('another cluster'))).toEqual([])
    const manifest = await backUp(driver)
    expect(manifest).toMatchObject({ inventory: { 'keys of secret/': { keys: 1 } }, warnings: [] })
    const { target } = await restore(driver, manifest, kind)
    const scope = { depth: 'full', checks: [{ name: 'db', read: 'secret/data/db' }] } as const
    const results = await driver.verify(contextFor(), manifest, target, scope).finally(() => driver.destroy(target))
    expect(failures(results)).toEqual([])
    expect(results.map(({ name }) => name)).toContain('keys of secret/')
    await source.request('DELETE', 'team/secret/metadata/db')
    expect((await restoreInPlace(driver, manifest)).warnings).toBeUndefined()
    expect(await source.request('GET', 'team/secret/data/db')).toBeDefined()
  })

  it('does not overwrite the scratch server until the instance that uses it is discarded', async () => {
    const [driver, manifest] = [openDriver(), await backUp()]
    const { target } = await restore(driver, manifest, 'kept')
    const refusal = {
      code: 'NOT_READY',
      retryable: false,
      next: expect.stringContaining('instance discard secrets kept'),
    }
    await expect(restore(driver, manifest, 'second')).rejects.toMatchObject(refusal)
    await driver.destroy(target)
    await driver.destroy((await restore(driver, manifest, 'second')).target)
  })

  it('asks for recovery keys if the keys are wrong, and blames the seal only once its token is revoked', async () => {
    const [driver, manifest] = [openDriver(), await backUp()]
    const wrongKeys = [randomBytes(33).toString('base64'), randomBytes(33).toString('base64')]
    await expect(restore(openDriver(source.token, wrongKeys), manifest, 'wrong')).rejects.toMatchObject({
      next: expect.stringContaining('add the 2 recovery keys'),
    })
    await transit.request('POST', 'auth/token/revoke', { token: sealToken })
    const blamesSeal = { code: 'SOURCE_UNFIT', retryable: false, next: expect.stringContaining('transit seal') }
    await expect(backUp()).rejects.toMatchObject(blamesSeal)
    await expect(restoreInPlace(driver, manifest)).rejects.toMatchObject(blamesSeal)
    const quotesServer = { ...blamesSeal, message: expect.stringMatching(/transit\/decrypt.*permission denied/) }
    await expect(restore(driver, manifest, 'revoked')).rejects.toMatchObject(quotesServer)
  })
})
