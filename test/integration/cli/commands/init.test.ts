import { mkdtemp, readFile, rm, stat, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it, vi, onTestFinished } from 'vitest'
import { derivePublicKey } from '../../../../src/repository/catalog/signing.ts'
import { loadConfig } from '../../../../src/config/load.ts'
import { createFileSelection, walkTree } from '../../../../src/drivers/files/selection.ts'
import { run } from '../../../../src/util/process/run.ts'
import { listSecretsAndFiles } from '../../../../src/monitoring/doctor/recovery-prerequisites.ts'
import { loadInventories } from '../../../../src/config/discovery/load-inventories.ts'
import { createInstallation, nameSources, planInitPaths } from '../../../../src/cli/init/create-installation.ts'
import { resolveSecret } from '../../../../src/util/settings/secrets.ts'
import { parseConnection } from '../../../../src/postgres/connection/conninfo.ts'
import { holdfast } from '../../../support/cli-streams.ts'

let dir: string
let config: string
beforeEach(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-init-'))
  config = join(dir, 'new', 'holdfast.yaml')
})
afterEach(() => rm(dir, { recursive: true, force: true }))

describe('holdfast init', () => {
  it('writes a valid configuration and matching keys that only the owner can read', async () => {
    const { code, stdout } = await holdfast('init', '--no-connection', '--json', '--config', config)
    expect(code).toBe(0)
    const { identityFile, signingKeyFile } = JSON.parse(stdout)
    const { encryption, signing } = await loadConfig(config)
    expect(encryption.recipients).toEqual([
      (await run({ program: 'age-keygen', args: ['-y', identityFile] })).stdout.trim(),
    ])
    expect(signing.publicKeys[signing.keyId]).toBe(derivePublicKey(await readFile(signingKeyFile, 'utf8'), signing))
    for (const file of [identityFile, signingKeyFile]) expect((await stat(file)).mode & 0o777).toBe(0o600)
  })

  it('leaves no identity or configuration file if age cannot use the keys', async () => {
    await writeFile(join(dir, 'age'), '#!/bin/sh\necho unknown recipient type >&2; exit 1\n', { mode: 0o755 })
    vi.stubEnv('PATH', `${dir}:${process.env['PATH']}`)
    const { code, stderr } = await holdfast('init', '--no-connection', '--config', config).finally(() =>
      vi.unstubAllEnvs(),
    )
    expect(code).not.toBe(0)
    expect(stderr).toContain('unknown recipient type')
    for (const file of [config, join(dir, 'new/keys/identity.txt')]) await expect(stat(file)).rejects.toThrow('ENOENT')
  })

  it('tells the user which file to keep safe, and prints no secret', async () => {
    const { stdout, stderr } = await holdfast('init', '--no-connection', '--config', config)
    expect(stdout).toMatch(/identity\.txt: without it nobody can read the backups/)
    expect(stdout + stderr).not.toMatch(/AGE-SECRET-KEY|PRIVATE KEY/)
    expect(await readFile(config, 'utf8')).not.toMatch(/AGE-SECRET-KEY|PRIVATE KEY/)
  })

  it('adds a source that backs up the configuration but not the keys or the repository', async () => {
    await holdfast('init', '--no-connection', '--config', config)
    const { sources } = await loadConfig(config)
    const source = sources['holdfast-config']
    if (source?.driver !== 'files') throw new Error('the configuration is no source')
    const found: string[] = []
    for await (const { path } of walkTree(source.root, createFileSelection(source))) found.push(path)
    expect(found).toEqual(['.', 'holdfast.yaml'])
  })

  it('writes nothing if any of its files already exists', async () => {
    const keys = join(dir, 'keys')
    await holdfast('init', '--no-connection', '--config', join(dir, 'other.yaml'), '--keys', keys)
    const before = await readFile(join(keys, 'identity.txt'), 'utf8')
    expect(await holdfast('init', '--no-connection', '--config', config, '--keys', keys)).toMatchObject({
      code: 2,
      stderr: expect.stringContaining('it already exists'),
    })
    expect(await readFile(join(keys, 'identity.txt'), 'utf8')).toBe(before)
    await expect(stat(config)).rejects.toThrow('ENOENT')

    const kept = join(dir, 'kept.yaml')
    await writeFile(kept, 'mine')
    expect((await holdfast('init', '--no-connection', '--config', kept, '--keys', join(dir, 'more'))).code).toBe(2)
    expect(await readFile(kept, 'utf8')).toBe('mine')
    await expect(stat(join(dir, 'more'))).rejects.toThrow('ENOENT')
  })
})

describe('the sources generated for the databases of a server', () => {
  const NAMES: [database: string, source: string][] = [
    ['orders', 'orders'],
    ['ORDERS', 'orders-2'],
    ['Café & Co.', 'cafe-co'],
    ['_old', 'old'],
    ['2024', '2024'],
    ['1e5', '1e5'],
    ['null', 'null'],
    ['数据', 'database'],
    ["it's", 'it-s'],
    ['holdfast-config', 'holdfast-config-2'],
    ['index', 'index-2'],
    ['Shop', 'shop-2'],
    ['shop', 'shop'],
    ['${env:MARKER}', 'env-marker'],
    ['${file:/marker}', 'file-marker'],
    ["a' host=b sslkey=/marker \\", 'a-host-b-sslkey-marker'],
    ['x'.repeat(63), 'x'.repeat(63)],
    [`${'x'.repeat(62)}ä`, `${'x'.repeat(62)}a`],
  ]

  it.each([false, true])(
    'have valid, unique names and the right connection for any database name (one by one: %s)',
    async (isOneByOne) => {
      vi.stubEnv('MARKER', 'resolved')
      onTestFinished(() => void vi.unstubAllEnvs())
      const databases = NAMES.map(([name]) => ({ name }))
      expect((await nameSources(databases)).map(({ name, source }) => [name, source])).toEqual(NAMES)
      const password = `it's \\a "secret" \${x}`
      const params = { host: '127.0.0.1', user: 'backup', password }
      const server = { address: '', version: '15.18', databases, superuser: false, warnings: [], params }
      const { passwordFile = '' } = await createInstallation(await planInitPaths({ config }), server, { isOneByOne })

      const loaded = await loadInventories(await loadConfig(config))
      const { sources } = loaded
      expect(
        listSecretsAndFiles(loaded)
          .map(({ name }) => name)
          .join(),
      ).not.toMatch(/marker/i)
      for (const [dbname, source] of NAMES) {
        const configured = sources[source]
        if (configured?.driver !== 'postgres-logical') throw new Error(`no source ${source}`)
        expect(parseConnection(await resolveSecret(configured.connection))).toEqual({ ...params, dbname })
      }
      expect(await readFile(config, 'utf8')).not.toContain('secret"')
      expect((await stat(passwordFile)).mode & 0o777).toBe(0o600)
    },
  )

  it('omit databases that are marked as left out', async () => {
    expect(await nameSources([{ name: 'postgres', leftOut: 'it is empty' }, { name: 'shop' }])).toEqual([
      { name: 'shop', source: 'shop' },
    ])
  })
})
