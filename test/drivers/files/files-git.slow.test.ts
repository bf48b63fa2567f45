/**
 * Tests backups of a folder in a git repository. The git state is recorded, and changes are optionally committed and
 * pushed, excluding secrets.
 */
import { chmod, mkdir, mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, afterEach, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { filesSource } from '../../../src/drivers/files/config.ts'
import { driver as filesDriver } from '../../../src/drivers/files/driver.ts'
import { run } from '../../../src/util/process/run.ts'
import { warningsOf } from '../../support/warnings.ts'
import {
  contextFor,
  nextRequest,
  openRepository,
  openTestSource,
  type Repository,
  takePoint,
} from '../../conformance/driver.ts'

let dir: string
let root: string
let repository: Repository
beforeAll(async () => {
  repository = await openRepository()
})
afterAll(() => rm(repository.dir, { recursive: true, force: true }))
beforeEach(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-git-'))
  root = join(dir, 'checkout/config')
  await mkdir(root, { recursive: true })
  await git('init', '--quiet', '--initial-branch=main')
  await put('app.yml', 'one')
  await put('.gitignore', 'ignored\n')
  await git('add', '--all')
  await git('commit', '--quiet', '-m', 'first')
})
afterEach(() => rm(dir, { recursive: true, force: true }))

const ana = {
  GIT_AUTHOR_NAME: 'ana',
  GIT_AUTHOR_EMAIL: 'ana@x',
  GIT_COMMITTER_NAME: 'ana',
  GIT_COMMITTER_EMAIL: 'ana@x',
}
const git = async (...args: string[]) =>
  (
    await run({ program: 'git', args: ['-C', join(dir, 'checkout'), '-c', 'safe.directory=*', ...args], env: ana })
  ).stdout.trim()
const put = async (name: string, text = name) => {
  await mkdir(join(root, name, '..'), { recursive: true })
  await writeFile(join(root, name), text)
}
const driverOf = (more: object = {}) =>
  openTestSource(filesDriver, filesSource.parse({ driver: 'files', repository: 'hot', root, ...more }))
const take = (more: object = {}) => takePoint(driverOf(more), repository, nextRequest())

describe('a backup of a folder in a git repository', () => {
  it('records the commit, branch and number of uncommitted files without changing the repository', async () => {
    const commit = await git('rev-parse', 'HEAD')
    expect((await take()).inventory?.['git']).toEqual({ commit, branch: 'main', changed: 0 })
    await put('app.yml', 'two')
    await put('new')
    const status = await git('status', '--porcelain')
    const manifest = await take()
    expect(manifest.inventory?.['git']).toEqual({ commit, branch: 'main', changed: 2 })
    expect(manifest.consistency).toMatchObject({ git: { commit } })
    expect(await git('status', '--porcelain')).toBe(status)
  })

  it('records the commit as none before the first commit', async () => {
    await rm(join(dir, 'checkout/.git'), { recursive: true })
    await git('init', '--quiet', '--initial-branch=main')
    expect((await take()).inventory?.['git']).toMatchObject({ commit: 'none', branch: 'main' })
  })

  it('records no git state without a repository, and fails preflight if git.commit is set', async () => {
    await rm(join(dir, 'checkout/.git'), { recursive: true })
    expect((await take()).inventory).not.toHaveProperty('git')
    const { checks } = await driverOf({ git: { commit: true } }).preflight(contextFor())
    expect(checks).toContainEqual(expect.objectContaining({ name: 'git', ok: false, required: true }))
  })
})

describe('with git.commit', () => {
  it('commits and pushes only the changes below the root before the backup', async () => {
    const remote = join(dir, 'remote.git')
    await run({ program: 'git', args: ['init', '--quiet', '--bare', remote] })
    await git('remote', 'add', 'origin', remote)
    await writeFile(join(dir, 'checkout/outside'), 'not ours')
    await put('app.yml', 'two')
    await put('odd\nname ü*')
    await rm(join(root, '.gitignore'))
    const manifest = await take({ git: { commit: true, push: 'origin', message: 'Configuration {id}' } })
    const commit = await git('rev-parse', 'HEAD')
    expect(manifest.warnings).toEqual([])
    expect(manifest.inventory?.['git']).toEqual({ commit, branch: 'main', changed: 0 })
    expect(await git('log', '-1', '--format=%s')).toBe(`Configuration ${manifest.id}`)
    expect((await git('show', '--name-only', '--format=', '-z', 'HEAD')).split('\0').sort()).toEqual([
      '',
      'config/.gitignore',
      'config/app.yml',
      'config/odd\nname ü*',
    ])
    expect((await run({ program: 'git', args: ['-C', remote, 'rev-parse', 'main'] })).stdout.trim()).toBe(commit)
    expect(await git('status', '--porcelain')).toBe('?? outside')
  })

  it('keeps files outside the root staged, and succeeds if there is nothing to commit', async () => {
    await writeFile(join(dir, 'checkout/staged'), 'theirs')
    await git('add', 'staged')
    const before = await git('rev-parse', 'HEAD')
    await take({ git: { commit: true } })
    expect(await git('rev-parse', 'HEAD')).toBe(before)
    await put('app.yml', 'two')
    await take({ git: { commit: true } })
    expect(await git('rev-parse', 'HEAD~1')).toBe(before)
    expect(await git('status', '--porcelain')).toBe('A  staged')
  })

  it('does not commit excluded files or secrets detected by name or content', async () => {
    await put('.env')
    await put('server.key')
    await put('cache/x')
    await put('.netrc')
    await put('notes.txt', '-----BEGIN RSA PRIVATE KEY-----')
    await put('fine')
    const manifest = await take({ exclude: ['cache'], git: { commit: true } })
    expect(warningsOf(manifest)).toContain('not committed to git because of a possible secret: notes.txt')
    expect(await git('ls-files')).toBe(['config/.gitignore', 'config/app.yml', 'config/fine'].join('\n'))
  })

  it('warns and completes the backup if the remote is unreachable', async () => {
    await git('remote', 'add', 'origin', join(dir, 'nowhere'))
    await put('app.yml', 'two')
    const manifest = await take({ git: { commit: true, push: 'origin' } })
    expect(manifest.warnings).toEqual([
      { id: 'step-failed', message: expect.stringMatching(/^Cannot push the commit to origin: /) },
    ])
    expect(manifest.inventory?.['git']).toMatchObject({ changed: 0 })
  })

  it.runIf(process.getuid?.() === 0)(
    'keeps the file ownership if it runs as root in the repository of another user',
    async () => {
      await chmod(dir, 0o755)
      await run({ program: 'chown', args: ['-R', 'nobody', join(dir, 'checkout')] })
      await put('app.yml', 'two')
      await run({ program: 'chown', args: ['-R', 'nobody', join(dir, 'checkout')] })
      const manifest = await take({ git: { commit: true } })
      expect(manifest.inventory?.['git']).toMatchObject({ branch: 'main', changed: 0 })
      const strangers = await run({ program: 'find', args: [join(dir, 'checkout'), '!', '-user', 'nobody'] })
      expect(strangers.stdout).toBe('')
    },
  )
})
