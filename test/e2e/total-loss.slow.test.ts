/** Tests recovery from a total loss, on new addresses, with only the repository, the keys and the configuration. */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { SAMPLES } from '../../scripts/sources/samples.ts'
import type { OpenSample } from '../../scripts/sources/sample.ts'
import { createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import { type S3Server, startS3 } from '../../scripts/toolbox/s3.ts'
import type { RecoveryPrerequisite } from '../../src/monitoring/doctor/recovery-prerequisites.ts'
import type { SetRecord } from '../../src/core/points/sets.ts'
import { answer, holdfast } from '../support/cli.ts'
import { lostCluster } from '../support/lost-cluster.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'

const SAMPLED = ['redis', 'files', 'rocksdb'] as const
const MEMBERS = ['shop', ...SAMPLED] as const
const sets = {
  everything: { sources: ['shop', { name: 'redis', after: ['shop'] }, { name: 'files', after: ['redis'] }, 'rocksdb'] },
}

let home: string
let stack: SourceStack
let s3: S3Server
const openers = async (prepare: (open: OpenSample) => OpenSample) =>
  Object.fromEntries(
    await Promise.all(
      SAMPLED.map(async (name) => {
        const open = await SAMPLES[name]?.()
        if (!open) throw new Error(`no sample ${name}`)
        return [name, prepare(open)] as const
      }),
    ),
  )
/** Wraps a sample so that it starts empty, like a system that an operator provisions after a loss. */
const empty =
  (open: OpenSample): OpenSample =>
  async (dir) => {
    const sample = await open(dir)
    await sample.destroy()
    return sample
  }
const contents = async () =>
  Object.fromEntries(
    await Promise.all(MEMBERS.map(async (name) => [name, await stack.samples[name]?.contents()] as const)),
  )

describe('a set of sources', { timeout: 600_000 }, () => {
  let before: Record<string, string | undefined>
  let taken: string

  beforeAll(async () => {
    home = await createAccessibleTempDir('hfh-')
    s3 = await startS3()
    await s3.createBucket('wal')
    const shop = lostCluster(s3, join(home, 'pgbackrest'), { provided: false })
    stack = await openSourceStack({ shop, ...(await openers((open) => open)) }, { home, sets })
  }, 300_000)
  afterAll(async () => {
    await stack?.close()
    await s3?.stop()
    await rm(home, { recursive: true, force: true })
  })

  it('is backed up together with a barrier per member, and listed with its recovery points', async () => {
    before = await contents()
    const done = await answer<{ id: string; members: { source: string; id: string }[] }>([
      '--config',
      stack.configFile,
      'backup',
      '--set',
      'everything',
    ])
    taken = done.id
    const [record] = await answer<SetRecord[]>(['--config', stack.configFile, 'set', 'list', 'everything'])
    expect(record).toMatchObject({ id: taken, complete: true })
    expect(record?.members.map(({ source }) => source)).toEqual(['shop', 'redis', 'files', 'rocksdb'])
    for (const member of record?.members ?? []) {
      expect(done.members.find(({ source }) => source === member.source)?.id).toBe(member.id)
      expect(Date.parse(member.barrier['time'] ?? '')).not.toBeNaN()
    }
  })

  it('is recovered on new addresses from only the repository, the keys and the configuration', async () => {
    await stack.samples['shop']?.change()
    const shop = await stack.samples['shop']?.contents()
    expect(shop).toContain('after the set')
    await stack.close()
    stack = await openSourceStack(
      { shop: lostCluster(s3, join(home, 'pgbackrest'), { provided: true }), ...(await openers(empty)) },
      { home, sets },
    )
    expect(await contents()).not.toEqual(before)
    const config = ['--config', stack.configFile]
    const said = await holdfast([...config, '--json', 'doctor', '--bare'])
    const outside = JSON.parse(said.stdout) as RecoveryPrerequisite[]
    expect(outside.filter(({ isPresent, kind }) => isPresent === false && kind !== 'secret')).toEqual([])
    expect(outside.map(({ kind }) => kind)).toEqual(expect.arrayContaining(['key', 'repository', 'program', 'service']))

    type Request = { confirm: string; preview: { action: string } }
    const { confirm, preview } = await answer<Request>([...config, 'set', 'restore', 'everything'], 9)
    expect(preview.action).toContain(taken)
    const done = await answer<{ recoverySet: string; outcome: string }>([...config, ...confirm.split(' ').slice(1)])
    expect(done).toMatchObject({
      recoverySet: taken,
      members: [{ source: 'shop' }, { source: 'redis' }, { source: 'files' }, { source: 'rocksdb' }],
    })
    // The loss of the set is measured only if every source, including the replayed cluster, reports the time of its
    // restored state.
    expect(done).toMatchObject({
      measurement: { rto: { seconds: expect.any(Number) }, rpo: { seconds: expect.any(Number) } },
    })
    // PostgreSQL also recovers the writes made after the set, because they are in its WAL archive.
    expect(await contents()).toEqual({ ...before, shop })
  })
})
