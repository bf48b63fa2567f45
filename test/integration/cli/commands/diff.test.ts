/** Tests `holdfast point diff`, which shows what a restore would change without using Temporal or writing anything. */
import { cp, mkdir, mkdtemp, readdir, rename, rm, stat, truncate, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { stringify } from 'yaml'
import { initRepositories } from '../../../../scripts/toolbox/repositories.ts'
import { dataPrefix } from '../../../../src/repository/catalog/layout.ts'
import { generateSigningKey } from '../../../../src/repository/catalog/signing.ts'
import { createProgram } from '../../../../src/cli/program.ts'
import { loadConfig } from '../../../../src/config/load.ts'
import { createArtifactSink } from '../../../../src/repository/stream/artifact-sink.ts'
import { openServices } from '../../../../workers/services.ts'
import { contextFor } from '../../../conformance/driver.ts'
import { makeIdentity } from '../../../support/age.ts'
import { manifestOf } from '../../../support/manifest.ts'
import { describeTree } from '../../../support/files/tree.ts'
import { catchStreams } from '../../../support/cli-streams.ts'

const ID = '20260101_000000_manual'
/** Exists only in the replica repository. */
const OLD = '20250101_000000_manual'
let dir: string
let configFile: string
const root = () => join(dir, 'conf')
const hot = () => join(dir, 'hot')

beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-diff-'))
  await mkdir(root())
  const { recipient, file: identityFile } = await makeIdentity(dir)
  const { publicKey, privateKeyPem } = generateSigningKey()
  const privateKeyFile = join(dir, 'signing.pem')
  await writeFile(privateKeyFile, privateKeyPem)
  configFile = join(dir, 'holdfast.yaml')
  const files = { driver: 'files', repository: 'hot', root: root() }
  const config = {
    repositories: { hot: { type: 'folder', path: hot() }, dr: { type: 'folder', path: join(dir, 'dr') } },
    encryption: { recipients: [recipient], identityFile },
    signing: { keyId: 'test', privateKeyFile, publicKeys: { test: publicKey } },
    sources: {
      conf: { ...files, replicas: ['dr'] },
      empty: files,
      cache: { driver: 'redis', url: 'redis://none', repository: 'hot' },
    },
  }
  await writeFile(configFile, stringify(config))
  await initRepositories(configFile)
  for (const name of ['same', 'changed', 'removed']) await writeFile(join(root(), name), 'text')
  const services = openServices(await loadConfig(configFile))
  const driver = await services.driver('conf')
  const request = { id: ID, kind: 'manual' as const, attempt: 1 }
  const sink = createArtifactSink({
    store: await services.store('hot'),
    prefix: dataPrefix('conf', ID),
    attempt: 1,
    recipients: [recipient],
  })
  const captured = await driver.backup(contextFor(), request, sink)
  const manifest = { ...manifestOf('files', request, captured, {}), source: 'conf' }
  await (await services.catalog('hot')).publishManifest(manifest)
  await (await services.catalog('hot')).replicatePoint(await services.store('dr'), 'conf', ID)
  await (await services.catalog('dr')).publishManifest({ ...manifest, id: OLD, artifacts: [] })
  await services.close()
  await writeFile(join(root(), 'changed'), 'other text')
  await rm(join(root(), 'removed'))
  await writeFile(join(root(), 'new\nfile'), '')
})
afterAll(async () => rm(dir, { recursive: true, force: true }))

async function holdfast(...args: string[]): Promise<{ code: number; stdout: string; stderr: string }> {
  const streams = catchStreams()
  const unused = async () => {
    throw new Error('started')
  }
  const code = await createProgram({ serve: unused, up: unused, openServices }, streams).run([
    '--config',
    configFile,
    ...args,
  ])
  return { code, stdout: streams.stdout, stderr: streams.stderr }
}

it('lists the files that a restore would add, change and remove, and writes nothing', async () => {
  const before = await describeTree(dir)
  const { code, stdout } = await holdfast('point', 'diff', 'conf')
  expect(code).toBe(0)
  expect(stdout).toMatch(
    new RegExp(`^Restoring ${ID} over ${root()} on \\S+: 1 added, 1 changed, 1 removed, 1 the same\n`),
  )
  expect(stdout.split('\n').slice(1, 4)).toEqual(['~ changed  (10 bytes instead of 4)', '- "new\\nfile"', '+ removed'])
  expect(await describeTree(dir)).toBe(before)
})

it('prints one JSON document for a given recovery point and part', async () => {
  const { code, stdout } = await holdfast('--json', 'point', 'diff', 'conf', ID, '--part', 'changed')
  expect(code).toBe(0)
  expect(JSON.parse(stdout)).toMatchObject({
    id: ID,
    target: root(),
    added: 0,
    changed: 1,
    removed: 0,
    changes: [{ name: 'changed' }],
  })
})

it.each([
  ['nothing', 6, 'NOT_FOUND: There is no source "nothing"'],
  ['empty', 6, 'NOT_FOUND: empty has no recovery point'],
  ['cache', 2, 'Cannot compare cache with the live data'],
])('for source %s exits with %d', async (source, exitCode, message) => {
  const { code, stderr } = await holdfast('point', 'diff', source)
  expect(code).toBe(exitCode)
  expect(stderr).toContain(message)
})

/** Truncates every artifact in the source repository by one byte. */
async function damage(): Promise<void> {
  const folder = join(hot(), dataPrefix('conf', ID))
  for (const name of await readdir(folder, { recursive: true })) {
    const found = await stat(join(folder, name))
    if (found.isFile()) await truncate(join(folder, name), found.size - 1)
  }
}

it.each([
  ['gone', () => rename(hot(), `${hot()}-gone`)],
  ['without the objects of the point', damage],
])('falls back to a replica with a warning if the source repository is %s', async (_, harm) => {
  await cp(hot(), `${hot()}-whole`, { recursive: true })
  await harm()
  try {
    const { code, stdout } = await holdfast('point', 'diff', 'conf')
    expect(code).toBe(0)
    expect(stdout).toMatch(
      new RegExp(`^Restoring ${ID} over ${root()} on \\S+: 1 added, 1 changed, 1 removed, 1 the same\n`),
    )
    expect(stdout).toMatch(/^warning: hot: .*; the replica in dr is used$/m)
    expect((await holdfast('point', 'diff', 'conf', ID, '--repository', 'hot')).code).not.toBe(0)
  } finally {
    await rm(hot(), { recursive: true, force: true })
    await rename(`${hot()}-whole`, hot())
  }
})

it('compares two recovery points from different repositories', async () => {
  const { code, stdout } = await holdfast('--json', 'point', 'diff', 'conf', OLD, ID)
  expect(code).toBe(0)
  expect(JSON.parse(stdout)).toMatchObject({
    from: OLD,
    to: ID,
    warnings: [{ message: expect.stringContaining(`no recovery point ${OLD}; the replica in dr`) }],
  })
  expect((await holdfast('point', 'diff', 'conf', OLD, ID, '--repository', 'dr')).stdout).not.toContain('warning')
})

it('refuses a repository that the source does not use', async () => {
  for (const points of [[ID], [OLD, ID]])
    expect(await holdfast('point', 'diff', 'conf', ...points, '--repository', 'far')).toMatchObject({
      code: 6,
      stderr: expect.stringContaining('it has them in hot, dr'),
    })
})
