/**
 * Tests that a restore gives files to the accounts with the recorded names, on a machine whose accounts have other IDs.
 */
import { spawnSync } from 'node:child_process'
import { createReadStream } from 'node:fs'
import { chmod, chown, lchown, link, lstat, readFile, symlink, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { beforeEach, describe, expect, it } from 'vitest'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { restoreFiles } from '../../../src/restore/download/plain-files.ts'
import type { DriverRestoreOptions } from '../../../src/driver-kit/job.ts'
import { readTar } from '../../../src/driver-kit/tar-reader.ts'
import { run } from '../../../src/util/process/run.ts'
import { contextFor, failures } from '../../conformance/driver.ts'
import {
  diff,
  dir,
  driverOf,
  live,
  put,
  requestFor,
  restoreOver,
  root,
  scratchDir,
  source,
  take,
  useFolder,
} from '../../support/files/in-place.ts'
import { setAttribute } from '../../support/files/tree.ts'
import { warningsOf } from '../../support/warnings.ts'

useFolder()

const PATHS = ['.', 'app', 'app/program', 'app/hard link', 'app/symlink']
/** Exists on no machine. */
const UNUSED_ID = 4_000_123

const canMount = spawnSync('unshare', ['--mount', 'true']).status === 0

const shell = (script: string) => run({ program: 'bash', args: ['-e', '-c', script] })
const listOwners = (tree: string) =>
  Promise.all(PATHS.map((path) => lstat(join(tree, path)).then(({ uid, gid }) => `${uid}:${gid}`)))
const all = (owner: string) => PATHS.map(() => owner)
const restore = (manifest: Manifest, options: DriverRestoreOptions = {}) =>
  driverOf().restore(contextFor(), manifest, source(), { dir: scratchDir('new'), options })

async function setOwner(id: number): Promise<void> {
  for (const path of PATHS) await lchown(join(root, path), id, id)
  await chmod(join(root, 'app/program'), 0o4755)
}

/** Returns a backup from a machine on which the owner had this ID and name. */
async function takeAs(id: number, name: string | null): Promise<Manifest> {
  await setOwner(id)
  const manifest = await take()
  return {
    ...manifest,
    consistency: { ...manifest.consistency, owners: { user: { [id]: name }, group: { [id]: name } } },
  }
}

// Debian has the users and groups daemon with the ID 1, and bin with the ID 2.
describe.runIf(process.getuid?.() === 0)('the owners of files', () => {
  beforeEach(async () => {
    await put('app/program')
    await link(join(root, 'app/program'), join(root, 'app/hard link'))
    await symlink('program', join(root, 'app/symlink'))
  })

  it('are recorded by name', async () => {
    await setOwner(1)
    await chown(root, UNUSED_ID, 2)
    expect((await take()).consistency['owners']).toEqual({
      user: { 1: 'daemon', [UNUSED_ID]: null },
      group: { 1: 'daemon', 2: 'bin' },
    })
  })

  it.each([1, UNUSED_ID])(
    'are restored by name to a new instance, which passes the verification (old ID %i)',
    async (id) => {
      const manifest = await takeAs(id, 'bin')
      const { target, warnings } = await restore(manifest)
      expect([await listOwners(target.connection), warnings]).toEqual([all('2:2'), []])
      expect((await lstat(join(target.connection, 'app/program'))).mode & 0o7777).toBe(0o4755)
      const verify = async () =>
        failures(await driverOf().verify(contextFor(), manifest, target, { depth: 'full', checks: [] }))
      expect(await verify()).toEqual([])
      await chown(join(target.connection, 'app'), id, id)
      expect(await verify()).toMatchObject([{ name: 'modes and owners' }])
    },
  )

  it.each([{}, { parts: ['app/program', 'app/hard link', 'app/symlink'] }])(
    'are restored by name into a folder with %j',
    async (options) => {
      await restore(await takeAs(1, 'bin'), { ...options, into: join(dir, 'into') })
      expect(await listOwners(join(dir, 'into'))).toEqual(all('2:2'))
    },
  )

  it.each([{}, { exclude: ['kept'] }])('are restored by name in place with %j', async (config) => {
    const manifest = await takeAs(1, 'bin')
    await put('kept')
    const { swap } = await restoreOver(manifest, {}, driverOf(config))
    expect((await swap()).warnings).toBeUndefined()
    expect(await listOwners(root)).toEqual(all('2:2'))
    expect(await diff(manifest)).toMatchObject({ changed: 0 })
  })

  it.each([1, UNUSED_ID])(
    'get an unused ID if their name is missing, and the warnings repair that (old ID %i)',
    async (id) => {
      const manifest = await takeAs(id, 'holdfast-missing')
      const into = join(dir, 'into')
      const warnings = warningsOf(await restore(manifest, { into }))
      const { uid, gid } = await lstat(into)
      await expect(shell(`getent passwd ${uid} || getent group ${gid}`)).rejects.toThrow()
      expect(warnings).toEqual(
        ['user', 'group'].map((kind) => expect.stringContaining(`the ${kind} holdfast-missing does not exist`)),
      )
      for (const warning of warnings) await shell(warning.replace(/.* run: /, '').replace('holdfast-missing', 'bin'))
      expect(await listOwners(into)).toEqual(all('2:2'))
      expect((await live().preview(requestFor(manifest))).limits).toHaveLength(2)
      expect((await live().stage(requestFor(manifest))).warnings).toHaveLength(2)
    },
  )

  it('keep an ID that had no name, with a warning if an account has it now', async () => {
    expect((await restore(await takeAs(UNUSED_ID, null))).warnings).toEqual([])
    const { target, warnings } = await restore(await takeAs(1, null))
    expect(await listOwners(target.connection)).toEqual(all('1:1'))
    expect(warnings?.[0]?.message).toMatch(/user ID 1 had no name.*belongs to daemon.*chown -Rh --from=1 /)
  })

  /**
   * Returns a function that runs a script on a machine where daemon and bin have swapped their IDs, and sys is missing.
   */
  async function openOtherMachine() {
    const mounts: string[] = []
    for (const name of ['passwd', 'group']) {
      const text = (await readFile(`/etc/${name}`, 'utf8')).replace(/^(daemon|bin|sys):/gm, (_, found: 'bin') => {
        return `${{ daemon: 'bin', bin: 'daemon', sys: 'unrelated' }[found]}:`
      })
      await writeFile(join(dir, name), text)
      mounts.push(`mount --bind ${join(dir, name)} /etc/${name}`)
    }
    return (script: string) =>
      run({ program: 'unshare', args: ['--mount', 'bash', '-e', '-c', [...mounts, script].join('\n')] })
  }

  it.runIf(canMount)(
    'are restored by name by the commands of an offline restore, which report a missing name',
    async () => {
      await setOwner(1)
      await put('other')
      await chown(join(root, 'other'), 3, 0)
      const { next } = await restoreFiles(await take(), source(), { into: join(dir, 'offline'), onProgress() {} })
      const { stdout } = await (await openOtherMachine())(next.join('\n'))
      expect(await listOwners(join(dir, 'offline/tree'))).toEqual(all('2:2'))
      expect(stdout).toMatch(/^The user sys is missing.*useradd.*\n$/)
    },
  )

  it.runIf(canMount)('have the same digest of an ACL on a machine with other IDs', async () => {
    /** Grants read access to the ID 1 and write access to the ID 2, or the reverse, in the kernel's format. */
    const setAcl = (first: string, second: string) => {
      const entries = [`\x01\0\x06\0\0\0\0\0`, `\x02\0${first}\0\x01\0\0\0`, `\x02\0${second}\0\x02\0\0\0`]
      const rest = ['\x04\0\x04\0\0\0\0\0', '\x10\0\x06\0\0\0\0\0', '\x20\0\0\0\0\0\0\0']
      setAttribute(join(root, 'app/program'), 'system.posix_acl_access', ['\x02\0\0\0', ...entries, ...rest].join(''))
    }
    const archive = `tar --create --format=pax --acls --xattrs --xattrs-include='*' --directory=${root} app/program --file=${dir}`
    setAcl('\x04', '\x02')
    await shell(`${archive}/old.tar`)
    setAcl('\x02', '\x04')
    await shell(`${archive}/changed.tar`)
    await (await openOtherMachine())(`${archive}/new.tar`)
    const readDigest = async (name: string) =>
      (await Array.fromAsync(readTar(createReadStream(join(dir, name)))))[0]?.member?.attributes
    expect(await readDigest('new.tar')).toBe(await readDigest('old.tar'))
    expect(await readDigest('changed.tar')).not.toBe(await readDigest('old.tar'))
  })
})
