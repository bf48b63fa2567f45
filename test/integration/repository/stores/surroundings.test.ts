/** Tests repositories with replaced keys, under sudo, and on a file system without hard links. */
import { once } from 'node:events'
import fs, { chown, mkdtemp, readdir, rm, writeFile } from 'node:fs/promises'
import { createServer } from 'node:http'
import { syncBuiltinESMExports } from 'node:module'
import type { AddressInfo } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, expect, it, onTestFinished, vi } from 'vitest'
import type { Config } from '../../../../src/config/schema.ts'
import { repositorySchema } from '../../../../src/repository/config.ts'
import { createFolderStore } from '../../../../src/repository/stores/folder/store.ts'
import { initRepository } from '../../../../src/repository/stores/open.ts'
import { probeStore } from '../../../../src/repository/stores/probe.ts'
import { readObject } from '../../../../src/repository/stores/store.ts'
import { writePrivateFile } from '../../../../src/util/filesystem/durable-files.ts'
import { run } from '../../../../src/util/process/run.ts'
import { lockStateDir } from '../../../../src/util/process/state-lock.ts'
import { openServices } from '../../../../workers/services.ts'

let dir: string
beforeEach(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-surroundings-'))
})
afterEach(() => rm(dir, { recursive: true }))

it.each([
  { type: 's3', setting: 'accessKeyId', refusal: 400, bucket: 'backups', secretAccessKey: 'only-for-tests' },
  { type: 'azure', setting: 'sasToken', refusal: 403, account: 'test', container: 'backups' },
])('a worker reads a replaced $setting', async ({ setting, refusal, ...settings }) => {
  // Stands in for a store, because no test server lets a key expire.
  const server = createServer(({ url, headers }, response) => {
    const isValid = `${url} ${headers.authorization}`.includes('renewed-key')
    response
      .writeHead(isValid ? 404 : refusal)
      .end(`<Error><Code>${isValid ? 'NoSuchKey' : 'ExpiredToken'}</Code></Error>`)
  })
  await once(server.listen(0, '127.0.0.1'), 'listening')
  const endpoint = `http://127.0.0.1:${(server.address() as AddressInfo).port}/test`
  const hot = repositorySchema.parse({ ...settings, endpoint, [setting]: `\${file:${dir}/key}` })
  const services = openServices({ repositories: { hot }, limits: {} } as unknown as Config)
  onTestFinished(() => services.close().finally(() => server.close()))
  const read = async () => readObject(await services.store('hot'), 'absent')

  await writeFile(join(dir, 'key'), 'sig=first-key')
  await expect(read()).rejects.toMatchObject({ code: 'STORE_DENIED' })
  await writeFile(join(dir, 'key'), 'sig=renewed-key')
  await expect(read()).rejects.toMatchObject({ code: 'NOT_FOUND' })
})

it.skipIf(process.getuid?.() !== 0)("root leaves no file of its own in another user's installation", async () => {
  await chown(dir, 1, 1)
  const store = await createFolderStore(dir)
  await probeStore(store)
  await store.put('holdfast/v1/shop/record', Buffer.from('x'), { ifAbsent: true })
  await writePrivateFile(join(dir, 'keys/nested/secret'), 'x')
  const lock = await lockStateDir(join(dir, 'state'))
  await writeFile(join(dir, 'state/temporal.log'), '')
  await lock.release()
  expect((await run({ program: 'find', args: [dir, '-uid', '0'] })).stdout).toBe('')
})

it('refuses to create a repository on a file system without hard links', async () => {
  // Stands in for exFAT, on which link(2) fails with EPERM.
  const link = vi
    .spyOn(fs, 'link')
    .mockRejectedValue(Object.assign(new Error('EPERM'), { code: 'EPERM', syscall: 'link' }))
  syncBuiltinESMExports()
  onTestFinished(() => {
    link.mockRestore()
    syncBuiltinESMExports()
  })
  await expect(initRepository(repositorySchema.parse({ type: 'folder', path: dir }))).rejects.toMatchObject({
    code: 'STORE_UNSUPPORTED',
    message: expect.stringContaining('no hard links'),
  })
  expect(await readdir(dir)).toEqual([])
})
