/** A backup of files records its omissions, and a restore in place keeps the omitted files. */
import { readFile, utimes } from 'node:fs/promises'
import { createServer } from 'node:net'
import { join } from 'node:path'
import { expect, it } from 'vitest'
import { describeRestorePreview } from '../../../activities/restore/describe-preview.ts'
import { createOmissions, excludedBy, isDegrading, omissionLines } from '../../../src/core/points/omissions.ts'
import { parseTarMessages } from '../../../src/drivers/files/tar.ts'
import { contextFor } from '../../conformance/driver.ts'
import {
  diff,
  driverOf,
  live,
  put,
  requestFor,
  restoreOver,
  root,
  take,
  text,
  useFolder,
} from '../../support/files/in-place.ts'

useFolder()

it('lists every path that it skipped, and only the default secret filter degrades the backup', async () => {
  for (const name of ['app/a', 'app/pitch.key', 'app/cache/x', 'app/old', 'other.key']) await put(name)
  await utimes(join(root, 'app/old'), 1, 1)
  const server = createServer()
  await new Promise<void>((resolve) => server.listen(join(root, 'app/socket'), resolve))
  const { omissions } = await take(driverOf({ include: ['/app'], exclude: ['cache'], maxAge: '2d' })).finally(() =>
    server.close(),
  )
  expect(omissionLines(omissions)).toEqual([
    expect.stringMatching(/^warning: left out \(the name suggests a secret\): app\/pitch.key\. .*secrets\.allow/),
    'left out (excluded by the setting exclude): app/cache/',
    'left out (excluded by the setting minAge or maxAge): app/old',
    'left out (sockets and devices hold no data): app/socket',
    'left out (excluded by the setting include): other.key',
  ])
})

it.each([{ exclude: ['.env'] }, { secrets: { exclude: ['.env'] } }, { secrets: { allow: ['*'] } }])(
  'is not degraded with %j',
  async (config) => {
    await put('.env')
    expect((await take(driverOf(config))).omissions?.filter(isDegrading)).toEqual([])
  },
)

it('a restore in place keeps omitted files, even if the source selects them now', async () => {
  for (const name of ['app/a', 'app/pitch.key', 'app/cache/x', 'other']) await put(name)
  const manifest = await take(driverOf({ include: ['/app'], exclude: ['cache'] }))
  await put('app/added')
  const driver = driverOf({ secrets: { allow: ['*'] } })
  expect((await diff(manifest, {}, driver))?.changes).toEqual([{ change: 'removed', name: 'app/added' }])
  await (await restoreOver(manifest, {}, driver)).swap()
  for (const name of ['app/pitch.key', 'app/cache/x', 'other']) expect(await text(name)).toBe(name)
  expect(await text('app/added')).toBeUndefined()
})

it('a restore in place keeps a copy of a file that it overwrites, even if the source excludes the file now', async () => {
  await put('notes', 'old')
  const manifest = await take()
  await put('notes', 'newer')
  const { keptAs = '' } = await (await restoreOver(manifest, {}, driverOf({ exclude: ['notes'] }))).swap()
  expect([await text('notes'), await readFile(join(keptAs, 'notes'), 'utf8')]).toEqual(['old', 'newer'])
})

it('the request for confirmation names the omissions', async () => {
  await put('pitch.key')
  const manifest = await take()
  const facts = await live().preview(requestFor(manifest))
  expect(describeRestorePreview({ manifest, options: {}, safetyBackup: true, ...facts })).toMatchObject({
    notes: expect.arrayContaining([expect.stringContaining('pitch.key')]),
    fingerprint: await live().fingerprint(contextFor()),
  })
})

it('bounds and escapes the names, and keeps the counts exact', () => {
  const omissions = createOmissions()
  for (let index = 0; index < 10_000; index++)
    omissions.add(excludedBy(`setting${index % 100}`), [`a\n${'b'.repeat(1000)}`])
  omissions.add({ id: 'late', cause: 'vanished', reason: 'late' }, ['last'])
  const list = omissions.list()
  expect(list.reduce((sum, { count }) => sum + count, 0)).toBe(10_001)
  expect(list[0]).toMatchObject({ cause: 'vanished', names: ['last'] })
  expect(JSON.stringify(list).length).toBeLessThan(150_000)
  expect(omissionLines(list).join('')).not.toContain('\n')
})

it('accepts a file system without extended attributes, but not attributes that are unreadable', () => {
  const parse = (warning: string) =>
    parseTarMessages({ exitCode: 0, stderr: `tar: a: Warning: Cannot ${warning}\n`, truncated: false }, '/srv')
  for (const call of ['flistxattr', 'llistxattrat', 'acl_get_file_at'])
    expect(parse(`${call}: Operation not supported`).changed).toEqual([])
  expect(() => parse('flistxattr: Input/output error')).toThrow('Input/output error')
})
