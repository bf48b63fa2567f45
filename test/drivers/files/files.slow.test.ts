import {
  chmod,
  lstat,
  lutimes,
  mkdir,
  mkdtemp,
  readFile,
  rm,
  stat,
  symlink,
  unlink,
  utimes,
  writeFile,
} from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import type { RestoredInstance } from '../../../src/driver-kit/job.ts'
import { filesSource, type FilesSourceConfig } from '../../../src/drivers/files/config.ts'
import { driver as filesDriver } from '../../../src/drivers/files/driver.ts'
import { getTreePath } from '../../../src/drivers/files/extract.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { run } from '../../../src/util/process/run.ts'
import {
  contextFor,
  describeDriver,
  type DriverHarness,
  failures,
  nextRequest,
  openRepository,
  openTestSource,
  type Repository,
  takePoint,
} from '../../conformance/driver.ts'
import { describeTree, fillTree, removeAttribute, setAttribute } from '../../support/files/tree.ts'

const configOf = (more: Partial<FilesSourceConfig> & { root: string }) =>
  filesSource.parse({ driver: 'files', repository: 'hot', ...more })

const inTree =
  (name: string, act: (file: string) => Promise<unknown>) =>
  async ({ dir }: RestoredInstance) => {
    const file = join(getTreePath(dir), name)
    const folder = await stat(getTreePath(dir))
    await act(file)
    await utimes(getTreePath(dir), folder.atime, folder.mtime)
  }

/** Changes the contents of a file and preserves its timestamps. */
const rewrite = (change: (bytes: Buffer) => Buffer) => async (file: string) => {
  const before = await lstat(file)
  await writeFile(file, change(await readFile(file)))
  await utimes(file, before.atime, before.mtime)
}
const flip = rewrite((bytes) => Buffer.from(bytes.map((byte, at) => (at === 100 ? byte ^ 1 : byte))))

async function openHarness(): Promise<DriverHarness> {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-files-'))
  const root = join(dir, 'root')
  await mkdir(root)
  await fillTree(root)
  // Use whole seconds, because Node cannot set timestamps with nanosecond precision.
  for (const name of ['binary', 'zero', '-dash', 'current.yml', '.'])
    await lutimes(join(root, name), 1_700_000_000, 1_700_000_000)
  const scratchRoot = join(dir, 'scratch')
  await mkdir(scratchRoot)
  return {
    driver: openTestSource(filesDriver, configOf({ root })),
    scratchRoot,
    state: () => describeTree(root),
    leftovers: async () => [],
    alive: (folder) =>
      stat(folder).then(
        () => true,
        () => false,
      ),
    leaks: async (target) => (((await stat(target.dir)).mode & 0o077) === 0 ? [] : ['others may enter']),
    checks: {
      holds: { name: 'compose', run: ['grep', '-q', 'image: app', 'infra/docker-compose.yml'] },
      red: [
        { name: 'missing', path: 'no/such/file', exists: true },
        { name: 'too many', path: 'zero', exists: false },
        { name: 'outside', path: '../index.jsonl', exists: true },
        { name: 'fails', run: ['false'] },
      ],
      missingProgram: { name: 'no program', run: ['/no/such/program'] },
    },
    tamperings: [
      { name: 'one flipped bit', change: inTree('binary', flip), undo: inTree('binary', flip), red: /^contents$/ },
      {
        name: 'a longer file',
        change: inTree(
          '-dash',
          rewrite((bytes) => Buffer.concat([bytes, bytes])),
        ),
        undo: inTree(
          '-dash',
          rewrite((bytes) => bytes.subarray(1)),
        ),
        red: /^(contents|counts)$/,
      },
      {
        name: 'another mode',
        change: inTree('binary', (file) => chmod(file, 0o755)),
        undo: inTree('binary', (file) => chmod(file, 0o4750)),
        red: /^modes and owners$/,
      },
      {
        name: 'another time',
        change: inTree('zero', (file) => utimes(file, 5, 5)),
        undo: inTree('zero', (file) => utimes(file, 1_700_000_000, 1_700_000_000)),
        red: /^times$/,
      },
      {
        name: 'another attribute',
        change: inTree('zero', async (file) => setAttribute(file, 'user.new', 'x')),
        undo: inTree('zero', async (file) => removeAttribute(file, 'user.new')),
        red: /^attributes and ACLs$/,
      },
      {
        name: 'a missing file',
        change: inTree('zero', unlink),
        undo: inTree('zero', async (file) => {
          await writeFile(file, '', { mode: 0o644 })
          await utimes(file, 1_700_000_000, 1_700_000_000)
        }),
        red: /^(nothing is missing|counts)$/,
      },
      {
        name: 'an added file',
        change: inTree('added', (file) => writeFile(file, '')),
        undo: inTree('added', unlink),
        red: /^(nothing is added|counts)$/,
      },
      {
        name: 'a link that leads elsewhere',
        change: inTree('current.yml', async (file) => {
          await unlink(file)
          await symlink('/etc/passwd', file)
        }),
        undo: inTree('current.yml', async (file) => {
          await unlink(file)
          await symlink('infra/docker-compose.yml', file)
          await lutimes(file, 1_700_000_000, 1_700_000_000)
        }),
        red: /^(types|times)$/,
      },
    ],
    async close() {
      await rm(dir, { recursive: true, force: true })
    },
  }
}

describeDriver('files', openHarness)

/** GPG encryption inside the usual age encryption. A restore requires the GPG secret key. */
describe('with GPG', () => {
  const TEAM = 'team@example.org'
  let dir: string
  let root: string
  let home: string
  let repository: Repository
  const present = lookUpProgram('gpg') !== undefined

  beforeAll(async () => {
    // The GPG agent's socket is in its home directory, and socket paths have a length limit.
    dir = await mkdtemp(join(tmpdir(), 'hfg-'))
    root = join(dir, 'root')
    home = join(dir, 'gnupg')
    await mkdir(root)
    await mkdir(home, { mode: 0o700 })
    repository = await openRepository()
    await fillTree(root)
    if (present)
      await run({
        program: 'gpg',
        args: ['--batch', '--passphrase', '', '--quick-generate-key', TEAM, 'default', 'default', 'never'],
        env: { GNUPGHOME: home },
      })
  })
  afterAll(async () => {
    if (present) await run({ program: 'gpgconf', args: ['--kill', 'all'], env: { GNUPGHOME: home } })
    await rm(dir, { recursive: true, force: true })
    await rm(repository.dir, { recursive: true, force: true })
  })

  const driverOf = (gpg: object | undefined) =>
    openTestSource(filesDriver, filesSource.parse({ driver: 'files', repository: 'hot', root, ...(gpg && { gpg }) }))
  const source = () => createArtifactSource({ store: repository.store, identityFile: repository.identity.file })

  it.runIf(present)(
    'records GPG in the manifest, verifies with the secret key, and throws KEY_MISSING without it',
    async () => {
      const driver = driverOf({ recipients: [TEAM], home })
      expect((await driver.preflight(contextFor())).checks.filter(({ ok }) => !ok)).toEqual([])
      const manifest = await takePoint(driver, repository, nextRequest())
      expect(manifest.artifacts).toMatchObject([
        { part: 'tree.tar.zst.gpg', inner: 'gpg', innerRecipients: [TEAM], encryption: 'age' },
        { part: 'index.jsonl.zst.gpg', inner: 'gpg', encryption: 'age' },
      ])
      const { target } = await driver.restore(contextFor(), manifest, source(), { dir: join(dir, 'restored') })
      expect(failures(await driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] }))).toEqual([])
      expect(await describeTree(target.connection)).toBe(await describeTree(root))

      const stranger = join(dir, 'stranger')
      await mkdir(stranger, { mode: 0o700 })
      const other = driverOf({ recipients: [TEAM], home: stranger })
      await expect(other.restore(contextFor(), manifest, source(), { dir: join(dir, 'other') })).rejects.toMatchObject({
        code: 'KEY_MISSING',
        next: expect.stringContaining('secret key'),
      })
    },
  )

  it.runIf(present)('fails preflight if a recipient is not in the keyring', async () => {
    const { checks } = await driverOf({ recipients: ['nobody@example.org'], home }).preflight(contextFor())
    expect(checks).toContainEqual(expect.objectContaining({ name: 'gpg', ok: false, required: true }))
  })
})
