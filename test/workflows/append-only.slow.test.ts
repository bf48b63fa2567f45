/** Runs backups and retention with the two S3 policies of docs/policies, on versitygw, which enforces them. */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { DeleteObjectCommand, PutBucketPolicyCommand } from '@aws-sdk/client-s3'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { lookUpProgram } from '../../scripts/toolbox/find.ts'
import { type S3Server, startS3 } from '../../scripts/toolbox/s3.ts'
import type { Config } from '../../src/config/schema.ts'
import { dataPrefix, manifestKey, sourcePrefix } from '../../src/repository/catalog/layout.ts'
import { createS3Client } from '../../src/repository/stores/s3/client.ts'
import { keysIn } from '../support/catalog.ts'
import { holdfast } from '../support/cli.ts'
import { installDocuments } from '../support/workflows/documents.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

const isSkipped = !lookUpProgram('versitygw')
const PRUNED_AND_REPLICATED = { retention: { keepLast: 1 }, replicas: [{ to: 'dr' }] }
const cleanup = createCleanup()
let stage: Stage
let server: S3Server
beforeAll(async () => {
  if (isSkipped) return
  stage = await openStage()
  cleanup.add(() => stage.close())
  server = await startS3({ program: 'versitygw', tls: false, users: ['adder', 'pruner'] })
  cleanup.add(() => server.stop())
  await writeFile(join(server.dir, 'secret'), server.secretAccessKey, { mode: 0o600 })
})
afterAll(() => cleanup.end())

/** Returns the statements of a shipped policy for a bucket policy, which must name the user. */
async function readStatements(name: string, bucket: string, Principal: string): Promise<object[]> {
  const text = await readFile(new URL(`../../docs/policies/s3-${name}.json`, import.meta.url), 'utf8')
  return JSON.parse(text.replaceAll('BUCKET', bucket)).Statement.map((statement: object) => ({
    ...statement,
    Principal,
  }))
}

async function install(
  bucket: string,
  objectLock: boolean,
  top: object = { pruneHost: 'db1' },
  source: object = PRUNED_AND_REPLICATED,
) {
  await server.createBucket(bucket, { objectLock })
  const Statement = [
    ...(await readStatements('append-only', bucket, 'adder')),
    ...(await readStatements('prune', bucket, 'pruner')),
  ]
  const root = createS3Client({
    bucket,
    region: 'us-east-1',
    prefix: '',
    endpoint: server.endpoint,
    credentials: { ...server },
  })
  cleanup.add(async () => root.destroy())
  await root.send(
    new PutBucketPolicyCommand({ Bucket: bucket, Policy: JSON.stringify({ Version: '2012-10-17', Statement }) }),
  )
  const secretAccessKey = `\${file:${join(server.dir, 'secret')}}`
  const at = (prefix: string) => ({
    type: 's3',
    bucket,
    prefix,
    endpoint: server.endpoint,
    accessKeyId: 'adder',
    secretAccessKey,
  })
  const onHost = (config: Config): Config => ({
    ...config,
    repositories: Object.fromEntries(
      Object.entries(config.repositories).map(([name, own]) => [name, { ...own, accessKeyId: 'pruner' }]),
    ),
  })
  const installation = await installDocuments(stage, cleanup, {
    source,
    top: { repositories: { hot: at('hot'), dr: at('dr') }, archives: { log: { repository: 'hot' } }, ...top },
    onHost,
  })
  const cli = (...args: string[]) => holdfast(['--config', installation.configFile, ...args])
  return { ...installation, cli, root, store: await installation.restart().store('hot') }
}

test.skipIf(isSkipped).each([false, true])(
  'only the second key deletes, and every run succeeds (object lock: %s)',
  async (objectLock) => {
    const { backUp, store, dir, cli } = await install(`backups-${objectLock}`, objectLock)
    const first = await backUp()
    expect(first).toMatchObject({ outcome: 'success', verification: { ok: true }, replicas: ['dr'] })
    await expect(store.delete(manifestKey('documents', first.id))).rejects.toMatchObject({ code: 'STORE_DENIED' })
    const doctor = await cli('doctor', '--all', '--only', 'repositories')
    expect(doctor.stdout).toContain('hint repositories hot: object lock: no default retention was found')

    const second = await backUp()
    expect(second).toMatchObject({
      outcome: 'success',
      pruned: expect.arrayContaining([
        expect.objectContaining({ recoveryPoints: [expect.objectContaining({ id: first.id })] }),
      ]),
    })
    const keys = await keysIn(store, sourcePrefix('documents'))
    expect(keys.filter((key) => !key.includes(second.id) || /reserved|progress/.test(key))).toEqual([])

    const segment = join(dir, '00000002.history')
    await writeFile(segment, '1\t0/3000000\tno recovery target specified\n')
    const pushes = await Promise.all([1, 2, 3].map(() => cli('wal', 'push', 'log', segment)))
    expect(pushes).toMatchObject([{ code: 0 }, { code: 0 }, { code: 0 }])
    expect(await cli('audit', 'verify')).toMatchObject({ code: 0 })
  },
)

test.skipIf(isSkipped)(
  'a backup succeeds without a worker that prunes, and that worker removes a failed backup but not a running one',
  async () => {
    const { backUp, store, config, restart, cli } = await install('backups-alone', false, {})
    const [failed, running] = ['20200101_000000_manual', '20990101_000000_manual'].map(
      (id) => `${dataPrefix('documents', id)}part.zst.age`,
    )
    for (const key of [failed, running]) await store.put(key ?? '', Buffer.from('x'), { ifAbsent: true })
    expect(await backUp()).toMatchObject({ outcome: 'success', verification: { ok: true } })
    expect((await cli('doctor', '--all', '--only', 'repositories')).stdout).toContain('pruneHost')

    const hot = { ...config.repositories['hot'], accessKeyId: 'pruner' } as Config['repositories'][string]
    const catalog = await restart({ ...config, repositories: { hot } }).catalog('hot')
    await catalog.removeLeftovers('documents', new Date(Date.now() + 60_000))
    expect(
      (await keysIn(store, sourcePrefix('documents'))).filter((key) => /part\.zst\.age$|reserved/.test(key)),
    ).toEqual([running])
  },
)

test.skipIf(isSkipped)('an offline restore warns if a delete marker hides a newer recovery point', async () => {
  const { run, root, dir, cli } = await install('backups-hidden', true, {}, {})
  const [older, newest] = [await run('backup', { source: 'documents' }), await run('backup', { source: 'documents' })]
  await root.send(
    new DeleteObjectCommand({ Bucket: 'backups-hidden', Key: `hot/${manifestKey('documents', newest.id)}` }),
  )
  const { stdout, stderr } = await cli(
    'restore',
    'documents',
    '--offline',
    '--repository',
    'hot',
    '--into',
    join(dir, 'restored'),
  )
  expect(stdout + stderr).toContain(`${older.id} may not be the right recovery point`)
})
