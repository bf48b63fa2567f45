/**
 * Tests the recovery kit with the real age program: its contents, bad input, the recovered configuration, and the
 * reminder.
 */
import { appendFile, cp, mkdir, mkdtemp, readdir, readFile, rm, stat, symlink, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { parse, stringify } from 'yaml'
import { encryptKit, openKit, type RecoveryKit } from '../../../src/restore/kit/kit-file.ts'
import { unpackKit } from '../../../src/restore/kit/unpack.ts'
import { loadConfig } from '../../../src/config/load.ts'
import { run } from '../../../src/util/process/run.ts'
import { fingerprintInstallation } from '../../../src/monitoring/status/recovery-kit.ts'
import { planSchedules } from '../../../src/temporal/schedules.ts'
import { answer, holdfast, refusal } from '../../support/cli.ts'

const PASSPHRASE = `it's a "long" $passphrase ä`
const reference = (target: string) => `\${${target}}`
let dir: string
let config: string
let kit: RecoveryKit
let before: { code: number; stdout: string }
const at = (path: string) => join(dir, path)
const status = (file = config) => holdfast(['--config', file, 'status', '--repo-only'])
const recover = (file: string, passphrase = 'passphrase') => [
  'recover',
  at(file),
  '--into',
  at('new'),
  '--passphrase-file',
  at(passphrase),
]

/** Writes a changed copy of the configuration, and returns its path. */
async function vary(change: (settings: ReturnType<typeof parse>) => unknown): Promise<string> {
  const settings = parse(await readFile(config, 'utf8'))
  change(settings)
  await writeFile(at('old/varied.yaml'), stringify(settings))
  return at('old/varied.yaml')
}

beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-kit-'))
  config = at('old/holdfast.yaml')
  await answer(['init', '--no-connection', '--config', config])
  await writeFile(at('passphrase'), `${PASSPHRASE}\n`)
  await writeFile(at('wrong'), 'short')
  before = await status()
  await answer(['--config', config, 'keys', 'export', at('kit.age'), '--passphrase-file', at('passphrase')])
  kit = await openKit(at('kit.age'), PASSPHRASE)
})
afterAll(() => rm(dir, { recursive: true, force: true }))

describe('keys export', () => {
  it('writes a private age file with the keys, and lists the secrets that it lacks', async () => {
    expect((await stat(at('kit.age'))).mode & 0o777).toBe(0o600)
    expect(await readFile(at('kit.age'), 'utf8')).toMatch(/^-----BEGIN AGE ENCRYPTED FILE-----/)
    expect(kit.files.map(({ name }) => name)).toEqual(['keys/identity.txt', 'keys/signing.pem'])
    expect(kit.notHeld).toEqual(['the environment variable ORDERS_DSN (sources.orders.connection)'])
  })

  it('refuses a short passphrase, and an identity of another recipient', async () => {
    const args = ['keys', 'export', at('other.age'), '--passphrase-file', at('wrong')]
    expect((await refusal(['--config', config, ...args])).message).toContain('fewer than 12 characters')
    await run({ program: 'age-keygen', args: ['-o', at('other.txt')] })
    const file = await vary(({ encryption }) => Object.assign(encryption, { identityFile: at('other.txt') }))
    expect(await refusal(['--config', file, ...args])).toMatchObject({ code: 'KEY_MISSING', object: at('other.txt') })
  })
})

describe('the reminder', () => {
  it('ends with the export, and does not change the exit code', async () => {
    expect(before.stdout).toContain('REMINDER No recovery kit exists')
    expect(await status()).toMatchObject({ code: before.code, stdout: expect.not.stringContaining('REMINDER') })
  })

  it('ignores schedules, comments and missing private keys, but not a new source or key', async () => {
    const elsewhere = await vary(({ sources, encryption, signing }) => {
      sources.orders.schedules = {}
      delete encryption.identityFile
      delete signing.privateKeyFile
    })
    expect((await status(elsewhere)).stdout).not.toContain('REMINDER')
    const changed = await vary(({ sources, encryption }) => {
      sources.more = { ...sources.orders }
      encryption.breakGlass = 'age1other'
    })
    expect((await status(changed)).stdout).toContain('is out of date: the keys and sources have changed')
  })

  it('notices a changed secret of a repository', async () => {
    const cold = { type: 's3', bucket: 'b', accessKeyId: 'id', secretAccessKey: reference(`file:${at('secret')}`) }
    const settings = await loadConfig(await vary(({ repositories }) => Object.assign(repositories, { cold })))
    await writeFile(at('secret'), 'one')
    const first = await fingerprintInstallation(settings)
    await appendFile(at('secret'), 'two')
    expect(await fingerprintInstallation(settings)).toEqual({
      ...first,
      credentials: expect.not.stringMatching(String(first.credentials)),
    })
  })
})

describe('recover', () => {
  it('refuses a wrong passphrase, a damaged kit and a path that leaves the folder, and writes nothing', async () => {
    expect(await refusal(recover('kit.age', 'wrong'))).toMatchObject({ code: 'KEY_MISSING' })
    await writeFile(at('cut.age'), (await readFile(at('kit.age'))).subarray(0, 1000))
    await writeFile(
      at('evil.age'),
      await encryptKit({ ...kit, files: [{ name: '../evil', origin: '/evil', content: 'x' }] }, PASSPHRASE),
    )
    for (const file of ['cut.age', 'evil.age', 'passphrase'])
      expect(await refusal(recover(file)), file).toMatchObject({ code: 'INTEGRITY' })
    expect(await readdir(dir)).not.toContain('new')
  })

  it('overwrites no file, and follows no link', async () => {
    await mkdir(at('used'))
    await writeFile(at('used/holdfast.yaml'), 'mine')
    await expect(unpackKit(kit, at('used'))).rejects.toThrow('holdfast.yaml: it already exists')
    expect(await readdir(at('used'))).toEqual(['holdfast.yaml'])
    await symlink(dir, at('used/keys'))
    await expect(unpackKit(kit, at('used'))).rejects.toThrow('keys is a symbolic link')
  })

  it('moves paths and repository variables into the new folder, and suspends the schedules', async () => {
    const cold = { type: 's3', bucket: 'b', accessKeyId: 'id', secretAccessKey: reference('env:COLD') }
    const sets = { all: { sources: ['orders'], schedule: { calendar: 'daily 02:00' } } }
    const text = await readFile(
      await vary((all) => Object.assign(all, { sets, repositories: { ...all.repositories, cold } })),
      'utf8',
    )
    const files = [...kit.files, { name: 'keys/2-COLD', origin: 'env:COLD', content: 'secret' }]
    const { file } = await unpackKit({ ...kit, config: text, files }, at('moved'))
    expect(await readFile(file, 'utf8')).not.toContain(at('old'))
    const recovered = await loadConfig(file)
    expect(recovered.repositories['cold']).toMatchObject({
      secretAccessKey: reference(`file:${at('moved/keys/2-COLD')}`),
    })
    expect(planSchedules(recovered).map(({ workflowType }) => workflowType)).toEqual(['checkKeys', 'checkRepository'])
  })
})

it('set list warns about a lost repository, and lists the others', async () => {
  const file = await vary(({ repositories }) =>
    Object.assign(repositories, { lost: { type: 'folder', path: at('lost') } }),
  )
  expect(await holdfast(['--config', file, 'set', 'list'])).toMatchObject({
    code: 3,
    stdout: expect.stringContaining('repository lost'),
  })
})

it('restore --offline takes the repository and the keys from the configuration', async () => {
  await cp(at('old/repository'), at('copy'), { recursive: true })
  const args = ['--config', config, 'restore', 'orders', '--offline', '--into', at('files')]
  expect((await refusal(args)).message).toContain('hot has no recovery point of orders')
  expect((await refusal([...args, '--repository', `folder:${at('copy')}`])).message).toContain(
    'copy has no recovery point of orders',
  )
})
