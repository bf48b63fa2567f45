/** Fills the quota of a bucket on Ceph, and follows the advice of the error through a real worker. */
import { randomBytes } from 'node:crypto'
import { mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import type { SampleSource } from '../../scripts/sources/sample.ts'
import { startCeph } from '../../scripts/toolbox/ceph.ts'
import { lookUpProgram } from '../../scripts/toolbox/find.ts'
import { answer, refusal } from '../support/cli.ts'
import { getAccess } from '../support/s3-endpoint.ts'
import { openSourceStack } from '../support/source-stack.ts'

const BACKUP_BYTES = 2_000_000

it.skipIf(!lookUpProgram('ceph-18'))('names a full quota, and point delete makes room for a backup', async () => {
  const server = await startCeph('ceph-18')
  onTestFinished(server.stop)
  await server.createBucket('hot')
  let root = ''
  const site = async (dir: string) => {
    root = join(dir, 'root')
    await mkdir(root)
    const config = { root, repository: 'cloud', deltas: { enabled: false } }
    return { driver: 'files', config, env: {}, close: async () => {} } as unknown as SampleSource
  }
  const cloud = { type: 's3', bucket: 'hot', ...getAccess(server), secretAccessKey: '${env:TEST_CEPH_SECRET}' }
  process.env['TEST_CEPH_SECRET'] = server.secretAccessKey
  const stack = await openSourceStack({ site }, { repositories: { cloud } })
  onTestFinished(stack.close)
  const on = (...args: string[]) => ['--config', stack.configFile, ...args]

  await writeFile(join(root, 'video.bin'), randomBytes(BACKUP_BYTES))
  const ids: string[] = []
  while (ids.length < 3) ids.push((await stack.run('backup', { source: 'site' })).id)
  await server.setQuota('hot', 2.75 * BACKUP_BYTES)
  expect(await refusal(on('backup', 'site'))).toMatchObject({
    code: 'SPACE_SHORT',
    message: expect.stringContaining('QuotaExceeded'),
    next: expect.stringContaining('holdfast point delete SOURCE ID'),
  })

  for (const id of ids.slice(0, 2)) await answer(on('point', 'delete', 'site', id, '--confirm', id))
  await answer(on('backup', 'site'))
  await answer(on('audit', 'verify'))
})
