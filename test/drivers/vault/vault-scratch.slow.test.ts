/**
 * The scratch server used for verification holds all secrets of the source. It must be unsealed only with the
 * configured keys, and never left unsealed.
 */
import { randomBytes } from 'node:crypto'
import { mkdir, mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { freePort } from '../../../scripts/toolbox/ports.ts'
import { startVault } from '../../../scripts/toolbox/vault.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { Source } from '../../../src/drivers/source.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import {
  contextFor,
  failures,
  nextRequest,
  openRepository,
  type Repository,
  takePoint,
} from '../../conformance/driver.ts'
import {
  requestVault,
  contentsOfVault,
  type InitializedVault,
  fillVault,
  isSealed,
  openVault,
  scratchFor,
  unseal,
  vaultConfig,
  vaultDriver,
  VAULTS,
} from '../../support/vault.ts'

describe.each(VAULTS.filter((program) => program !== 'stand-in'))('the scratch server of %s', (program) => {
  let source: InitializedVault
  let scratch: InitializedVault
  let repository: Repository
  let dir: string
  beforeAll(async () => {
    ;[source, scratch, repository, dir] = await Promise.all([
      openVault(undefined, program),
      openVault(undefined, program),
      openRepository(),
      mkdtemp(join(tmpdir(), 'holdfast-vault-')),
    ])
    await fillVault(source)
  })
  afterAll(async () => {
    await Promise.all([source?.stop(), scratch?.stop()])
    for (const one of [dir, repository?.dir]) if (one) await rm(one, { recursive: true, force: true })
  })

  const driverWith = (more: object = {}, url = source.url) =>
    vaultDriver(vaultConfig(url, source.rootToken, { scratch: { ...scratchFor(source, scratch), ...more } }))
  const take = async () => takePoint(driverWith(), repository, nextRequest())
  const artifacts = () => createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
  const verified = async (driver: Source, manifest: Manifest) => {
    const place = join(dir, crypto.randomUUID())
    const { target } = await driver.restore(contextFor(), manifest, artifacts(), { dir: place })
    const found = driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] })
    return failures(await found.finally(() => driver.destroy({ dir: place })))
  }
  const createToken = async (more: object) => {
    const { body } = await requestVault(source.url, source.rootToken, 'POST', 'auth/token/create', {
      policies: ['root'],
      ...more,
    })
    return String((body['auth'] as { client_token: string }).client_token)
  }

  it('is unsealed with the configured keys after each restore, even if it was already unsealed', async () => {
    const manifest = await take()
    expect(await verified(driverWith(), manifest)).toEqual([])
    await unseal(scratch.url, source.keys)
    const wrong = driverWith({ unsealKeys: [randomBytes(33), randomBytes(33)].map((key) => key.toString('base64')) })
    expect(await verified(wrong, manifest)).toEqual([
      expect.objectContaining({
        name: 'restored on a server',
        actual: expect.stringMatching(/Cannot unseal the scratch server/),
      }),
    ])
    expect(await isSealed(scratch.url)).toBe(true)
  })

  it('stays sealed if restoredToken expires soon or is newer than the backup, even while the source is down', async () => {
    const ending = await createToken({ ttl: '30m' })
    const manifest = await take()
    const newer = await createToken({ ttl: '48h' })
    for (const [restoredToken, why] of [
      [ending, /it expires at/],
      [newer, /created after the backup/],
      ['s.unknown', /is invalid/],
    ] as const)
      await expect(verified(driverWith({ restoredToken }), manifest)).rejects.toThrow(why)
    const down = `http://127.0.0.1:${await freePort()}`
    const withEnding = await takePoint(driverWith({ restoredToken: ending }), repository, nextRequest())
    expect(JSON.stringify(withEnding)).not.toContain(ending)
    await expect(verified(driverWith({ restoredToken: ending }, down), withEnding)).rejects.toThrow(/it expires at/)
    await expect(verified(driverWith({ restoredToken: newer }, down), manifest)).rejects.toThrow(
      /no record of this token/,
    )
    expect(await isSealed(scratch.url)).toBe(true)
    expect(await verified(driverWith({}, down), manifest)).toEqual([])
  })

  it('verifies a backup although the source no longer knows restoredToken, as after a rotation or a rebuild', async () => {
    const restoredToken = await createToken({ ttl: '48h' })
    // The shared scratch server holds an older snapshot, which lacks this token.
    const fresh = await openVault(undefined, program)
    onTestFinished(() => fresh.stop())
    const driver = driverWith({ ...scratchFor(source, fresh), restoredToken })
    const manifest = await takePoint(driver, repository, nextRequest())
    await requestVault(source.url, source.rootToken, 'POST', 'auth/token/revoke', { token: restoredToken })
    expect(await verified(driver, manifest)).toEqual([])
    expect(await isSealed(fresh.url)).toBe(true)
  })

  it('is not verifiable on a scratch server with another key threshold, until that server is restarted', async () => {
    const options = { program, dir: join(dir, 'other-threshold'), port: await freePort() }
    await mkdir(options.dir)
    const first = await startVault(options)
    onTestFinished(() => first.stop())
    await changeKeys({ ...first, keys: first.unsealKeys, rootToken: first.token }, program)
    const driver = driverWith({ url: first.url, token: first.token })
    const manifest = await take()
    await expect(verified(driver, manifest)).rejects.toMatchObject({
      code: 'NOT_VERIFIABLE',
      message: expect.stringContaining('its key threshold is 1, but that of the backup is 2'),
      next: expect.stringContaining('restart the scratch server'),
    })
    await first.stop()
    await writeFile(
      join(options.dir, 'keys.json'),
      JSON.stringify({ unsealKeys: source.keys, token: source.rootToken }),
    )
    const restarted = await startVault(options)
    onTestFinished(() => restarted.stop())
    expect(await verified(driver, manifest)).toEqual([])
  })

  it('verifies backups from before and after a rekey; restoring the older one in place needs mode replace', async () => {
    const older = await take()
    const before = await contentsOfVault(source)
    const newKeys = await changeKeys(source, program)
    await requestVault(source.url, source.rootToken, 'DELETE', 'secret/metadata/api')
    const newer = await take()
    const driver = driverWith({ unsealKeys: [...source.keys, ...newKeys] })
    expect(await verified(driver, older)).toEqual([])
    expect(await verified(driver, newer)).toEqual([])

    const over = async (options: { mode?: 'replace' }) => {
      const request = {
        context: contextFor(),
        manifest: older,
        artifacts: artifacts(),
        dir: join(dir, crypto.randomUUID()),
        options,
      }
      const confirm = (await driver.inPlace?.fingerprint(contextFor())) ?? ''
      await driver.inPlace?.check(request, confirm)
      return driver.inPlace?.commit(request, confirm, (await driver.inPlace.stage(request)).staged)
    }
    await expect(over({})).rejects.toThrow(
      /unseal keys of the server were changed.*only 2 of the 3 ORIGINAL unseal keys/,
    )
    expect(await contentsOfVault(source)).not.toBe(before)
    const swapped = await over({ mode: 'replace' })
    expect(swapped?.warnings).toBeUndefined()
    expect(swapped?.notes?.[0]).toMatch(/when the server starts again, unseal it with 2 of the 3 ORIGINAL/)
    expect(await contentsOfVault(source)).toBe(before)
    await requestVault(source.url, source.rootToken, 'PUT', 'sys/seal')
    await unseal(source.url, source.keys)
    expect(await contentsOfVault(source)).toBe(before)
  })
})

/** Rekeys the server from two of three shares to a single key. */
async function changeKeys({ url, rootToken, keys }: InitializedVault, program: string): Promise<string[]> {
  const at = program === 'bao' ? 'sys/rotate/root' : 'sys/rekey'
  const { body } = await requestVault(url, rootToken, 'PUT', `${at}/init`, { secret_shares: 1, secret_threshold: 1 })
  const nonce = String(body['nonce'] ?? body.data?.['nonce'])
  let last: Record<string, unknown> = {}
  for (const key of keys) {
    const reply = await requestVault(url, rootToken, 'PUT', `${at}/update`, { key, nonce })
    last = { ...reply.body, ...reply.body.data }
  }
  return last['keys_base64'] as string[]
}
