/**
 * Tests the CLI against a worker with container restrictions: root without CAP_SYS_PTRACE, and repositories that reject
 * writes.
 */
import { spawnSync } from 'node:child_process'
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished, vi } from 'vitest'
import type { OpenSample, SampleSource } from '../../scripts/sources/sample.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type Cluster, createCluster } from '../../scripts/toolbox/postgres.ts'
import { type S3Options, type S3Server, startS3 } from '../../scripts/toolbox/s3.ts'
import { processesIn } from '../../src/util/process/find-processes.ts'
import { run } from '../../src/util/process/run.ts'
import { holdfast } from '../support/cli.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'
import { listScratchDir } from '../support/scratch-dir.ts'

const S3_KEY = { accessKeyId: 'test', secretAccessKey: 'test-secret' }

const canMount = spawnSync('unshare', ['--mount', 'true']).status === 0
const LONG = { timeout: 300_000 }

describe.skipIf(process.getuid?.() !== 0)('a worker without CAP_SYS_PTRACE', () => {
  let stack: SourceStack
  let cluster: Cluster
  let s3: S3Server
  let s3Options: S3Options
  const pathOf = (name: string) => join(dirname(stack.configFile), name)
  const cli = async (...args: string[]) => {
    const { code, stdout, stderr } = await holdfast(['--config', stack.configFile, ...args])
    return { code, output: stdout + stderr }
  }
  const query = (sql: string) => cluster.query(sql, 'shop')
  const inWorkerNamespace = (...command: string[]) =>
    run({ program: 'nsenter', args: ['--target', String(stack.workerPid), '--mount', ...command] })

  beforeAll(async () => {
    cluster = await createCluster({ dbname: 'shop' })
    await query('create table orders as select 7 as n')
    const dir = await mkdtemp(join(tmpdir(), 'holdfast-s3-'))
    s3Options = { program: 'weed', dir, port: await freePort(), tls: false, credentials: S3_KEY }
    s3 = await startS3(s3Options)
    await s3.createBucket('far')
    const env = { SHOP: cluster.connection('shop'), KEY: S3_KEY.accessKeyId, SECRET: S3_KEY.secretAccessKey }
    for (const [name, value] of Object.entries(env)) vi.stubEnv(name, value)
    const far = {
      type: 's3',
      bucket: 'far',
      endpoint: s3.endpoint,
      accessKeyId: '${env:KEY}',
      secretAccessKey: '${env:SECRET}',
    }
    const sourceIn =
      (repository: string): OpenSample =>
      async () => {
        const config = { connection: '${env:SHOP}', repository }
        const sample: Partial<SampleSource> = { driver: 'postgres-logical', config, env, close: async () => {} }
        return sample as SampleSource
      }
    // In its own mount namespace, so that the mounts end with the worker.
    const wrapper = [...(canMount ? ['unshare', '--mount'] : []), 'setpriv', '--bounding-set', '-sys_ptrace']
    stack = await openSourceStack(
      { shop: sourceIn('hot'), remote: sourceIn('far') },
      { wrapper, repositories: { far } },
    )
  }, LONG.timeout)
  afterAll(async () => {
    await stack?.close()
    await Promise.all([cluster?.destroy(), s3?.stop()])
    if (s3) await rm(s3.dir, { recursive: true })
  })

  it('verifies a backup, and stops the scratch server', LONG, async () => {
    expect(await cli('backup', 'shop', '--verify', 'full')).toMatchObject({
      code: 0,
      output: expect.stringContaining('passed'),
    })
    expect(await processesIn(pathOf('scratch'))).toEqual([])
    expect(await listScratchDir(pathOf('scratch'))).toEqual([])
  })

  it.skipIf(!canMount)('recovers from a repository on a full disk', LONG, async () => {
    const fill = 'cd "$0"; mount -t tmpfs -o size=4m full "$0"; cp -a . "$0"; ! cat /dev/zero >"$0/filler"'
    await inWorkerNamespace('sh', '-ec', fill, pathOf('hot'))
    onTestFinished(async () => void (await inWorkerNamespace('umount', pathOf('hot'))))
    await expectRecoveryWithoutWrites('shop', /ENOSPC/, 1)
  })

  it.skipIf(!canMount)('recovers from a repository on a read-only mount', LONG, async () => {
    await inWorkerNamespace('mount', '--bind', '-o', 'ro', pathOf('hot'), pathOf('hot'))
    await expectRecoveryWithoutWrites('shop', /EROFS/, 4)
  })

  it('recovers from an S3 repository with a read-only key', LONG, async () => {
    expect(await cli('backup', 'remote')).toMatchObject({ code: 0 })
    await s3.stop()
    s3 = await startS3({ ...s3Options, isReadOnly: true })
    await expectRecoveryWithoutWrites('remote', /denied/i, 4)
  })

  /** Matches a command that succeeded, but could not record its verification because of `cause`. */
  function notRecorded(cause: RegExp) {
    const warning = new RegExp(`no record of the verification of \\S+ was written: .*(${cause.source})`, 'i')
    return { code: 3, output: expect.stringMatching(warning) }
  }

  /**
   * Verification and restore succeed with a warning that matches `cause`. Without --no-safety-backup, the restore exits
   * with `exitCode`.
   */
  async function expectRecoveryWithoutWrites(source: string, cause: RegExp, exitCode: number): Promise<void> {
    expect(await cli('verify', source)).toMatchObject(notRecorded(cause))
    await query('update public.orders set n = 8')
    const confirm = /Fingerprint: (\S+)/.exec((await cli('restore', source, '--in-place')).output)?.[1] ?? ''
    const inPlace = ['restore', source, '--in-place', '--confirm', confirm]
    expect(await cli(...inPlace)).toMatchObject({
      code: exitCode,
      output: expect.stringContaining('--no-safety-backup'),
    })
    expect(await query('table public.orders')).toEqual([{ n: 8 }])
    expect(await cli(...inPlace, '--no-safety-backup')).toMatchObject(notRecorded(cause))
    expect(await query('table public.orders')).toEqual([{ n: 7 }])
  }
})
