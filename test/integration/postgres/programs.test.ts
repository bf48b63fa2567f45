import { mkdir, mkdtemp, rm, symlink, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { selectInstallation, type PostgresInstallation, listInstallations } from '../../../src/postgres/programs.ts'
import { chooseSizes } from '../../../src/postgres/instance/scratch-settings.ts'

let root: string
beforeAll(async () => {
  root = await mkdtemp(join(tmpdir(), 'holdfast-programs-'))
})
afterAll(() => rm(root, { recursive: true }))

async function install(folder: string, version: string, programs = ['pg_dump', 'postgres']): Promise<string> {
  const path = join(root, folder)
  await mkdir(path, { recursive: true })
  const print = (name: string) => `#!/bin/sh\necho "${name} (PostgreSQL) ${version} (Debian ${version}-0+deb12u1)"\n`
  for (const name of programs) await writeFile(join(path, name), print(name), { mode: 0o755 })
  return path
}

describe('PostgreSQL programs', () => {
  it('are found with their versions in the Debian directories and on PATH, ignoring pg_wrapper', async () => {
    const debian = await install('lib/15/bin', '15.18')
    const client = await install('lib/17/bin', '17.12', ['pg_dump'])
    const own = await install('own', '15.20')
    const wrapped = await install('usr/bin', '14.1', ['pg_wrapper'])
    await symlink(join(wrapped, 'pg_wrapper'), join(wrapped, 'pg_dump'))
    expect(await listInstallations([join(root, 'lib/*/bin')], `${wrapped}:${own}:${debian}:.`)).toEqual([
      { folder: debian, version: '15.18', server: true },
      { folder: client, version: '17.12', server: false },
      { folder: own, version: '15.20', server: true },
    ])
  })

  const all: PostgresInstallation[] = [
    { folder: '15', version: '15.18', server: true },
    { folder: '15 updated', version: '15.20', server: true },
    { folder: '16', version: '16.9', server: false },
    { folder: '17', version: '17.12', server: true },
  ]
  it.each([
    [
      'a dump of 15 takes the newest minor release of 15',
      { version: '15.19 (Debian 15.19-0+deb12u1)', newer: true },
      '15 updated',
    ],
    ['a dump of 16 needs no server programs', { version: '16.9', newer: true }, '16'],
    [
      'a copy of a dump of 16 starts on 17 where 16 has no server programs',
      { version: '16.9', newer: true, server: true },
      '17',
    ],
    ['a dump of 14 takes the nearest newer version', { version: '14.23', newer: true }, '15 updated'],
    ['the files of a cluster need their own major version', { version: '14', server: true }, undefined],
    ['a dump of 18 cannot be taken by older programs', { version: '18.6', newer: true }, undefined],
    ['the newest is taken where no version is known', {}, '17'],
  ])('%s', (_, need, folder) => {
    expect(selectInstallation(all, need)?.folder).toBe(folder)
  })
})

it("limits the memory of a scratch instance to a share of the worker's, and sizes its lock table like the source's", () => {
  const GB = 1024 ** 2
  const source = {
    shared_buffers: 64 * GB,
    maintenance_work_mem: 8 * GB,
    work_mem: GB,
    max_locks_per_transaction: 300,
    max_connections: 400,
  }
  expect(chooseSizes(source, { dataBytes: 1e12, connections: 30 }, 4 * 1024 ** 3)).toMatchObject({
    shared_buffers: `${GB / 2}kB`,
    maintenance_work_mem: `${GB / 4}kB`,
    work_mem: `${GB / 16}kB`,
    max_locks_per_transaction: '4000',
  })
})
