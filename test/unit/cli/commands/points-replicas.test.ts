/** Tests CLI output for recovery points that are in several folder repositories. */
import { mkdir, mkdtemp, readFile, rename, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { createProgram } from '../../../../src/cli/program.ts'
import { formatPointId } from '../../../../src/core/points/ids.ts'
import { createFolderStore } from '../../../../src/repository/stores/folder/store.ts'
import { openServices } from '../../../../workers/services.ts'
import { addPoint, catalogOn, buildTestVerificationRecord, SIGNING } from '../../../support/catalog.ts'
import { catchStreams, holdfast } from '../../../support/cli-streams.ts'

const daysAgo = (days: number) => formatPointId(new Date(Date.now() - days * 86_400_000), 'manual')
const [OLD, YOUNG] = [daysAgo(100), daysAgo(1)]

let dir: string
beforeEach(async () => {
  dir = await mkdtemp(join(tmpdir(), 'hf-places-'))
  for (const name of ['hot', 'dr']) await mkdir(join(dir, name))
  const config = {
    repositories: { hot: { type: 'folder', path: join(dir, 'hot') }, dr: { type: 'folder', path: join(dir, 'dr') } },
    encryption: { recipients: ['age1unused'] },
    signing: { keyId: SIGNING.keyId, publicKeys: { [SIGNING.keyId]: SIGNING.publicKey } },
    sources: {
      orders: {
        driver: 'postgres-logical',
        connection: 'host=/nowhere',
        repository: 'hot',
        replicas: ['dr'],
        freshness: 'off',
      },
    },
  }
  await writeFile(join(dir, 'holdfast.yaml'), JSON.stringify(config))
})
afterEach(() => rm(dir, { recursive: true, force: true }))

const storeOf = (repository: string) => createFolderStore(join(dir, repository))

/** Puts the new recovery point in both repositories and the old one only in the replica repository. */
async function fill(): Promise<void> {
  await addPoint(await storeOf('hot'), YOUNG)
  for (const id of [OLD, YOUNG]) await addPoint(await storeOf('dr'), id)
  for (const repository of ['hot', 'dr']) await recordVerification(repository, YOUNG)
}

async function recordVerification(
  repository: string,
  id: string,
  ok = true,
  completedAt = new Date().toISOString(),
): Promise<void> {
  const catalog = catalogOn(await storeOf(repository))
  const { manifest, digest } = await catalog.readManifest('orders', id)
  await catalog.appendVerification(buildTestVerificationRecord(manifest, digest, { ok, completedAt }))
}

async function run(...args: string[]) {
  const streams = catchStreams()
  const unused = async () => {
    throw new Error('started')
  }
  const program = createProgram(
    { serve: unused, up: unused, openServices: async (config) => openServices(config) },
    streams,
  )
  const code = await program.run(['--config', join(dir, 'holdfast.yaml'), ...args])
  return { code, stdout: streams.stdout, stderr: streams.stderr }
}

describe('list', () => {
  it('shows each recovery point once, with its repositories', async () => {
    await fill()
    const { code, stdout } = await run('point', 'list', 'orders')
    expect(code).toBe(0)
    const lines = stdout.trim().split('\n')
    expect(lines[0]).toMatch(/tags\s+in$/)
    expect(lines[1]).toMatch(new RegExp(`${OLD}.* dr$`))
    expect(lines[2]).toMatch(new RegExp(`${YOUNG}.* hot,dr$`))
    expect(lines).toHaveLength(4)
    const { points, replicas } = JSON.parse((await run('--json', 'point', 'list')).stdout)
    expect(points).toMatchObject([
      { id: OLD, repositories: ['dr'] },
      { id: YOUNG, repositories: ['hot', 'dr'] },
    ])
    expect(replicas).toMatchObject({ orders: [{ repository: 'dr', points: 2, newest: YOUNG }] })
  })

  it('lists replicas and exits as degraded if the source repository is missing', async () => {
    await fill()
    await rename(join(dir, 'hot'), join(dir, 'gone'))
    const { code, stdout } = await run('point', 'list', 'orders')
    expect(code).toBe(3)
    expect(stdout).toContain(OLD)
    expect(stdout).toMatch(/^NOT TRUSTED hot: NOT_FOUND: .*hot/m)
    await rename(join(dir, 'dr'), join(dir, 'gone too'))
    expect((await run('point', 'list', 'orders')).code).toBe(6)
  })

  it('filters by signing key with --signed-by, and show names the signer', async () => {
    await fill()
    const { keyId } = SIGNING
    expect(JSON.parse((await run('--json', 'point', 'list', 'orders', '--signed-by', keyId)).stdout)).toMatchObject({
      total: 2,
    })
    const mistyped = await run('point', 'list', 'orders', '--signed-by', `${keyId}0`)
    expect(mistyped).toMatchObject({ code: 2, stderr: expect.stringContaining(keyId) })
    expect((await run('point', 'show', 'orders', YOUNG)).stdout).toContain(`signed by ${keyId}`)
  })

  it('takes the verification state from the source repository, not from a replica', async () => {
    await fill()
    await recordVerification('dr', YOUNG, false, '2100-01-01T00:00:00Z')
    expect(JSON.parse((await run('--json', 'point', 'list', 'orders')).stdout).points[1]).toMatchObject({
      id: YOUNG,
      verified: true,
    })
  })
})

describe('status', () => {
  it('shows the age of the newest replica', async () => {
    await fill()
    const { code, stdout } = await run('status', '--repo-only')
    expect(stdout).toMatch(new RegExp(`^replicas of orders in dr: 2, the newest ${YOUNG}, 1 day old$`, 'm'))
    expect(code).toBe(0)
  })

  it('is degraded for a source that has neither a schedule nor a freshness setting', async () => {
    await fill()
    const file = join(dir, 'holdfast.yaml')
    await writeFile(file, (await readFile(file, 'utf8')).replace(',"freshness":"off"', ''))
    expect(await run('status', '--repo-only')).toMatchObject({
      code: 3,
      stdout: expect.stringContaining('no schedule takes backups'),
    })
  })

  it('is degraded if there is no replica or a replica failed verification', async () => {
    await addPoint(await storeOf('hot'), YOUNG)
    await recordVerification('hot', YOUNG)
    expect(await run('status', '--repo-only')).toMatchObject({
      code: 3,
      stdout: expect.stringContaining('replicas of orders in dr: NONE'),
    })
    await addPoint(await storeOf('dr'), YOUNG)
    expect(await run('status', '--repo-only')).toMatchObject({ code: 0 })
    await recordVerification('dr', YOUNG, false)
    expect(await run('status', '--repo-only')).toMatchObject({
      code: 3,
      stdout: expect.stringContaining(
        `orders: the verification of ${YOUNG} in dr failed\n  next: holdfast point replicate orders --to dr`,
      ),
    })
  })
})

describe('show', () => {
  it('accepts latest for the newest recovery point', async () => {
    await fill()
    expect(JSON.parse((await run('--json', 'point', 'show', 'orders', 'latest')).stdout)).toMatchObject({
      manifest: { id: YOUNG },
    })
  })

  it('lists the other repositories of a recovery point, and finds one that exists only as a replica', async () => {
    await fill()
    expect((await run('point', 'show', 'orders', YOUNG)).stdout).toContain('in hot; also in dr')
    expect((await run('point', 'show', 'orders', YOUNG, '--repository', 'dr')).stdout).toContain('in dr; also in hot')
    expect(JSON.parse((await run('--json', 'point', 'show', 'orders', OLD)).stdout)).toMatchObject({
      repository: 'dr',
      replicas: [],
    })
    expect(await run('point', 'show', 'orders', OLD, '--repository', 'hot')).toMatchObject({ code: 6 })
    expect(await run('point', 'show', 'orders', OLD, '--repository', 'cold')).toMatchObject({
      code: 6,
      stderr: expect.stringContaining('hot, dr'),
    })
  })
})

it('restore --repository accepts a name, and a location only with --offline', async () => {
  const { code, stderr } = await holdfast('restore', 'orders', '--repository', 'folder:/b')
  expect(code).toBe(2)
  expect(stderr).toContain('--repository needs --offline')
  // A name passes argument validation, so the command goes on to load the configuration.
  expect(
    (await holdfast('restore', 'orders', '--repository', 'dr', '--config', '/nowhere/holdfast.yaml')).stderr,
  ).toContain('/nowhere/holdfast.yaml')
})
