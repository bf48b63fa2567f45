/** Tests CLI commands against a full stack: a failover group, S3, DNS, Temporal and a worker. */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { type Cleanup, createCleanup, type Stack, startStack } from '../../scripts/quickstart/stack.ts'
import { findProgram } from '../../scripts/toolbox/find.ts'
import { postgresCommand, createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import { unlinkShortPath } from '../../src/driver-kit/scratch-dir.ts'
import { withClient } from '../support/session.ts'
import { run } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { answer, holdfast, inTerminal, interrupt, refusal } from '../support/cli.ts'
import { postponeSchedules } from '../support/postpone-schedules.ts'
import { waitForWorkers } from '../support/workers-ready.ts'
import type { Warning } from '../../src/core/warnings.ts'
import { warningsOf } from '../support/warnings.ts'

const LOGICAL = 'shop-logical'
const PHYSICAL = 'shop'
const tmp = process.env['TMPDIR']
let stack: Stack
let cleanup: Cleanup
let out: string
/** Recovery point IDs, in order of creation. */
const taken: string[] = []

const on = (...args: string[]) => ['--config', stack.configFile, ...args]
const runCli = (...args: string[]) => holdfast(on(...args))
const ask = <T = Record<string, unknown>>(code: number, ...args: string[]) => answer<T>(on(...args), code)
const refused = (...args: string[]) => refusal(on(...args))

interface Finding {
  area: string
  object: string
  name: string
  ok: boolean
  detail: string
  next?: string
}
const doctor = async (code: number, ...args: string[]) =>
  (await ask<{ checks: Finding[] }>(code, 'doctor', ...args)).checks

beforeAll(async () => {
  cleanup = createCleanup()
  stack = await startStack(() => {}, cleanup, new AbortController().signal, { adjust: postponeSchedules })
  out = await createAccessibleTempDir('holdfast-cli-')
  await stack.pair.primary.query(
    'create table writes (id bigint primary key, note text not null); insert into writes select n, n::text from generate_series(1, 1000) n',
  )
  await waitForWorkers(stack)
}, 300_000)
afterAll(async () => {
  await cleanup?.end()
  if (out) await rm(out, { recursive: true, force: true, maxRetries: 5 })
  if (tmp === undefined) delete process.env['TMPDIR']
  else process.env['TMPDIR'] = tmp
}, 180_000)

describe('doctor and apply', { timeout: 300_000 }, () => {
  it('doctor reports what apply has not created yet, with a next step for each failed check', async () => {
    const checks = await doctor(3)
    expect([...new Set(checks.map(({ area }) => area))]).toEqual([
      'config',
      'secrets',
      'tools',
      'disks',
      'repositories',
      'temporal',
      'sources',
      'servers',
    ])
    const ill = checks.filter(({ ok }) => !ok)
    for (const check of ill) expect(check.next, `${check.object} ${check.name}`).toMatch(/\S/)
    expect(ill.filter(({ area }) => area === 'temporal').map(({ name, next }) => [name, next])).toEqual([
      ['search attributes', 'holdfast apply'],
      ['schedules', 'holdfast apply --dry-run, then holdfast apply'],
    ])
  })

  it('backup fails with NOT_READY before the first apply', async () => {
    expect(await refused('backup', LOGICAL)).toMatchObject({ code: 'NOT_READY', exitCode: 4, next: 'holdfast apply' })
  })

  it('apply --dry-run shows the changes, apply makes them, and a second dry run shows none', async () => {
    const wanted = await ask<{ create: string[]; searchAttributes: string[] }>(0, 'apply', '--dry-run')
    expect(wanted.searchAttributes).toContain('HoldfastSource')
    expect(wanted.create).toContain('holdfast/shop-logical/logical')
    expect(await ask(0, 'apply')).toEqual(wanted)
    expect(await ask(0, 'apply', '--dry-run')).toMatchObject({
      searchAttributes: [],
      create: [],
      update: [],
      delete: [],
      unchanged: wanted.create,
    })
  })

  it('after apply, doctor passes the Temporal checks and reports the guarantees of the repository', async () => {
    const checks = await doctor(0, '--only', 'temporal', '--only', 'repositories')
    expect(checks.filter(({ ok }) => !ok)).toEqual([])
    expect(checks.filter(({ name }) => name === 'worker').map(({ object }) => object)).toEqual([
      'holdfast',
      'holdfast-data',
      'holdfast-host-east',
      'holdfast-host-west',
    ])
    expect(checks.filter(({ area }) => area === 'repositories').map(({ name }) => name)).toContain('conditional writes')
  })

  it('doctor checks clock, TLS, versions and grants, and passes after its advice is followed', async () => {
    const local = ['servers', 'secrets', 'tools', 'config'].flatMap((area) => ['--only', area])
    const checks = await doctor(3, ...local)
    const names = new Set(checks.filter(({ area }) => area === 'servers').map(({ name }) => name))
    for (const name of [
      'clock',
      'TLS',
      'versions',
      'grants: backup',
      'grants: verify',
      'grants: fence',
      'grants: rewind',
    ])
      expect(names).toContain(name)
    const [check, ...others] = checks.filter(({ ok }) => !ok)
    expect([check?.name, others]).toEqual(['slots', []])
    for (const statement of (check?.next ?? '').replace('<size>', '1GB').split(';'))
      await stack.pair.primary.query(statement)
    await until(async () => (await runCli('doctor', ...local)).code === 0, {
      timeoutMs: 120_000,
      everyMs: 1_000,
      label: 'doctor to be content',
    })
  })
})

describe('backup and verify', { timeout: 300_000 }, () => {
  it('backup prints each step once as a plain line, and then the recovery point', async () => {
    const { code, stdout, stderr } = await runCli('backup', LOGICAL, '--tag', 'first', '--description', 'by hand')
    expect(code, stderr).toBe(0)
    taken.push(/^Recovery point (\d{8}_\d{6}_manual): \S+ \S+ stored in \d.+$/.exec(stdout.trim())?.[1] ?? 'none')
    const lines = stderr.trim().split('\n')
    expect(new Set(lines).size).toBe(lines.length)
    expect(stderr).not.toContain('\r')
    expect(stderr).toMatch(/^ {2}done {5}Check and publish/m)
  })

  it('a backup can be started with the temporal CLI, and follow waits for its result', async () => {
    // A row that violates its foreign key, for the later test of a restore with a rejected constraint.
    await stack.pair.primary.query(`create table orphans (id bigint references writes);
      set local session_replication_role = replica; insert into orphans values (-1)`)
    const { address } = stack.temporal
    const args = [
      'workflow',
      'start',
      '--address',
      address,
      '--task-queue',
      'holdfast',
      '--type',
      'backup',
      '--workflow-id',
      'by-temporal',
      '--input',
      `{"source":"${LOGICAL}"}`,
    ]
    await run({ program: findProgram('temporal'), args }, { timeoutMs: 60_000 })
    const result = await ask<{ id: string; outcome: string }>(0, 'run', 'follow', 'by-temporal')
    expect(result.outcome).toBe('success')
    taken.push(result.id)
    await stack.pair.primary.query('drop table orphans')
  })

  it('list shows both recovery points and filters by tag, and show prints the manifest', async () => {
    expect((await ask<{ points: { id: string }[] }>(0, 'point', 'list', LOGICAL)).points.map(({ id }) => id)).toEqual(
      taken,
    )
    expect(
      (await ask<{ points: { id: string }[] }>(0, 'point', 'list', LOGICAL, '--tag', 'first')).points.map(
        ({ id }) => id,
      ),
    ).toEqual(taken.slice(0, 1))
    const { manifest, verifications } = await ask<{
      manifest: { description: string; artifacts: unknown[] }
      verifications: unknown[]
    }>(0, 'point', 'show', LOGICAL, taken[0] ?? '')
    expect([manifest.description, manifest.artifacts.length, verifications.length]).toEqual(['by hand', 3, 0])
  })

  it('status exits with 3 while no recovery point is verified', async () => {
    expect((await runCli('status')).code).toBe(3)
  })

  it('verify marks a recovery point as verified in list and show', async () => {
    expect(await ask(0, 'verify', LOGICAL, taken[0] ?? '')).toMatchObject({ ok: true, depth: 'full', failures: [] })
    expect(
      (await ask<{ points: { id: string }[] }>(0, 'point', 'list', LOGICAL, '--verified')).points.map(({ id }) => id),
    ).toEqual(taken.slice(0, 1))
    expect((await runCli('point', 'show', LOGICAL, taken[0] ?? '')).stdout).toMatch(/^verification \(full\) passed/m)
  })
})

describe('a running backup', { timeout: 300_000 }, () => {
  it('continues after Ctrl-C, makes a second backup fail with BUSY, and leaves no recovery point if cancelled', async () => {
    await withClient(stack.pair.primary.connection(), {}, async (client) => {
      await client.query('begin; lock table writes in access exclusive mode')
      const left = await interrupt(on('backup', LOGICAL), /^Progress: Read, encrypt and store the data/m)
      expect(left.code).toBe(130)
      const id = /^(\S+) continues in the background$/m.exec(left.stdout)?.[1] ?? 'none'
      expect(left.stdout).toContain(`holdfast run cancel ${id}`)

      const status = await ask<{ running: { workflowId: string }[] }>(3, 'status')
      expect(status.running.map(({ workflowId }) => workflowId)).toContain(id)
      expect(await ask(0, 'run', 'show', id)).toMatchObject({ status: 'RUNNING', phase: 'backup' })
      expect(await refused('backup', LOGICAL)).toMatchObject({ code: 'BUSY', exitCode: 5 })

      expect(await ask(0, 'run', 'cancel', id)).toEqual({ workflowId: id, cancelRequested: true })
      expect(await refused('run', 'follow', id)).toMatchObject({ code: 'CANCELLED', exitCode: 130 })
      await client.query('rollback')
    })
    expect((await ask<{ points: { id: string }[] }>(0, 'point', 'list', LOGICAL)).points.map(({ id }) => id)).toEqual(
      taken,
    )
  })
})

describe('in a terminal', { timeout: 300_000 }, () => {
  it('backup updates one progress line, keeps finished steps above it, and prints the recovery point last', async () => {
    const child = await withClient(stack.pair.primary.connection(), {}, async (client) => {
      await client.query('begin; lock table writes in access exclusive mode')
      const started = inTerminal(on('backup', LOGICAL))
      // The progress line shows the current step, followed by the phase from the driver's heartbeat.
      await until(() => /<replaced>backup: Read, encrypt and store the data: \w/.test(started.text()), {
        timeoutMs: 120_000,
        label: 'a live line with a heartbeat',
      })
      await client.query('rollback')
      return started
    })
    expect(await child.ended).toBe(0)
    // A progress line may or may not appear between the last step and the recovery point.
    expect(child.text()).toMatch(
      /<replaced> {2}done [\s\S]*done {5}Check and publish[^\n]*\n(?:[^\n]*<replaced>)?Recovery point \d{8}_\d{6}_manual: /,
    )
    const { points } = await ask<{ points: { id: string }[] }>(0, 'point', 'list', LOGICAL)
    const id = points.at(-1)?.id ?? ''
    await ask(0, 'point', 'delete', LOGICAL, id, '--confirm', id)
  })
})

describe('recovery point commands', { timeout: 300_000 }, () => {
  const [first, second] = [() => taken[0] ?? '', () => taken[1] ?? '']

  it('delete refuses a held recovery point, the last verified one, and a wrong confirmation', async () => {
    await ask(0, 'point', 'hold', LOGICAL, second(), '--reason', 'a legal case')
    expect(await refused('point', 'delete', LOGICAL, second(), '--confirm', second())).toMatchObject({
      code: 'POINT_PROTECTED',
      exitCode: 4,
      object: second(),
      next: expect.stringContaining('--release'),
    })
    expect(await refused('point', 'delete', LOGICAL, first(), '--confirm', first())).toMatchObject({
      code: 'POINT_PROTECTED',
      message: expect.stringContaining('last verified recovery point of'),
    })
    expect(await refused('point', 'delete', LOGICAL, second(), '--confirm', first())).toMatchObject({
      code: 'CONFIRM_MISMATCH',
      exitCode: 4,
    })
  })

  it('prune --dry-run reports the recovery points that it would keep', async () => {
    const [report] = await ask<{ source: string; keep: { id: string }[]; delete: unknown[] }[]>(
      0,
      'prune',
      LOGICAL,
      '--dry-run',
    )
    expect(report).toMatchObject({ source: LOGICAL, delete: [] })
    expect(report?.keep.map(({ id }) => id).sort()).toEqual(taken)
  })

  it('restore names a rejected constraint and exits with 3; the instance runs until it is discarded', async () => {
    const restored = await ask<{ instance: string; connection: string; warnings: Warning[] }>(
      3,
      'restore',
      LOGICAL,
      second(),
    )
    expect(warningsOf(restored).join()).toContain('orphans_id_fkey')
    const { rows } = await withClient(restored.connection, {}, (client) =>
      client.query('select id::int, (select count(*)::int from writes) as writes from orphans'),
    )
    expect(rows).toEqual([{ id: -1, writes: 1000 }])
    await ask(0, 'instance', 'discard', LOGICAL, restored.instance)
    await expect(withClient(restored.connection, {}, async () => {})).rejects.toThrow()
  })

  it('a complete restore to a new instance exits with 0', async () => {
    const { instance } = await ask<{ instance: string }>(0, 'restore', LOGICAL, first())
    await ask(0, 'instance', 'discard', LOGICAL, instance)
  })

  it('delete succeeds after the hold is released', async () => {
    await ask(0, 'point', 'hold', LOGICAL, second(), '--release', '--reason', 'closed')
    await ask(0, 'point', 'delete', LOGICAL, second(), '--confirm', second())
    expect((await ask<{ points: { id: string }[] }>(0, 'point', 'list', LOGICAL)).points.map(({ id }) => id)).toEqual([
      first(),
    ])
  })

  it('restore --table --into copies one table back under a new name and leaves no instance', async () => {
    const { instance } = await ask<{ instance: string }>(
      0,
      'restore',
      LOGICAL,
      first(),
      '--table',
      'writes',
      '--into',
      'writes_before',
    )
    expect(await stack.pair.primary.query('select count(*)::int as rows from writes_before')).toEqual([{ rows: 1000 }])
    await stack.pair.primary.query('drop table writes_before')
    expect(await refused('instance', 'copy-back', LOGICAL, instance, '--table', 'writes')).toMatchObject({
      code: 'NOT_FOUND',
    })
    expect(await refused('restore', LOGICAL, '--table', 'writes', '--in-place')).toMatchObject({
      code: 'INPUT_INVALID',
    })
  })

  it('restore --in-place requires the fingerprint', async () => {
    expect(await refused('restore', LOGICAL, '--in-place', '--confirm', 'other')).toMatchObject({
      code: 'CONFIRM_MISMATCH',
      exitCode: 4,
    })
  })
})

describe('an unknown source, recovery point, group or run', { timeout: 300_000 }, () => {
  it.each([
    [['backup', 'nobody'], 'NOT_FOUND', 6],
    [['point', 'list', 'nobody'], 'NOT_FOUND', 6],
    [['point', 'show', LOGICAL, '20200101_000000_manual'], 'NOT_FOUND', 6],
    [['restore', LOGICAL, '20200101_000000_manual'], 'NOT_FOUND', 6],
    [['standby', 'check', 'nobody'], 'NOT_FOUND', 6],
    [['standby', 'rebuild', 'nobody'], 'NOT_FOUND', 6],
    [['run', 'follow', 'no/such/run'], 'NOT_FOUND', 6],
    [['run', 'show', 'no/such/run'], 'NOT_FOUND', 6],
    [['run', 'approve', 'no/such/run', '--reason', 'x', '--plan', 'y'], 'NOT_FOUND', 6],
    [['run', 'cancel', 'no/such/run'], 'NOT_FOUND', 6],
  ])('%j fails with %s and exit code %d', async (args, code, exitCode) => {
    const error = await refused(...args)
    expect(error, JSON.stringify(error)).toMatchObject({ code, exitCode })
    expect(error.next).toMatch(/\S/)
  })
})

describe('rebuild-standby', { timeout: 300_000 }, () => {
  it('does nothing if the standby is streaming', async () => {
    const { stdout } = await runCli('standby', 'rebuild', 'shop')
    expect(stdout).toMatch(/^west streams from east in shop: there was nothing to do$/m)
  })
})

describe('a physical source', { timeout: 400_000 }, () => {
  it('is backed up, and status --window shows its recovery window', async () => {
    const { id } = await ask<{ id: string }>(0, 'backup', PHYSICAL, '--kind', 'full')
    taken.push(id)
    const { stdout } = await runCli('status', '--window')
    expect(stdout).toMatch(/^window of shop: 2\S+ \(\S+\) to 2\S+ \(\S+\), timeline 1, from \d{8}-\d{6}F$/m)
  })

  it('shows potential data loss and restore time next to the objectives once it is verified', async () => {
    const standing = async () => (await runCli('status')).stdout.match(/^shop: would lose .*/m)?.[0]
    expect(await standing()).toMatch(
      /^shop: would lose at most \d.*, not verified \(objective: 15 min\), a restore takes unknown \(objective: 1 h\)$/,
    )
    await ask(0, 'verify', PHYSICAL, taken.at(-1) ?? '')
    // The loss is 0 s if archive_timeout has just ended a segment.
    expect(await standing()).toMatch(
      /^shop: would lose at most \d.* \(objective: 15 min\), a restore takes [1-9].* \(objective: 1 h\)$/,
    )
  })

  it('restores a dropped table as of a point in time', async () => {
    const { primary } = stack.pair
    await primary.query('create table visits (id int primary key); insert into visits values (1)')
    const [now] = await primary.query('select to_json(clock_timestamp()) as time')
    await primary.query('insert into visits values (2)')
    await primary.query('drop table visits')
    const restore = ['restore', PHYSICAL, '--table', 'visits', '--time', String(now?.['time'])]
    expect((await refused(...restore, '--target', 'timeline=9')).message).toContain('timeline 9')
    await ask(0, ...restore, '--into', 'visits_before')
    expect(await primary.query('select id from visits_before')).toEqual([{ id: 1 }])
  })

  it('refuses a target time before the recovery window', async () => {
    const error = await refused('restore', PHYSICAL, '--time', '2020-01-01T00:00:00Z')
    expect(error).toMatchObject({
      code: 'TARGET_OUT_OF_RANGE',
      exitCode: 4,
      message: expect.stringContaining('the first recoverable moment is'),
    })
  })
})

describe('without Temporal', { timeout: 400_000 }, () => {
  let offline: string[]
  let env: Record<string, string>

  beforeAll(async () => {
    await stack.temporal.stop()
    const { signing, encryption } = stack.config
    const keys = Object.entries(signing.publicKeys).flatMap(([id, key]) => ['--public-key', `${id}=${key}`])
    offline = [
      'restore',
      '--offline',
      '--repository',
      's3://backups',
      '--identity',
      encryption.identityFile ?? '',
      ...keys,
    ]
    const { endpoint, caFile, accessKeyId, secretAccessKey } = stack.s3
    env = {
      AWS_ENDPOINT_URL: endpoint,
      AWS_CA_BUNDLE: caFile ?? '',
      AWS_ACCESS_KEY_ID: accessKeyId,
      AWS_SECRET_ACCESS_KEY: secretAccessKey,
      AWS_REGION: 'us-east-1',
    }
  })

  it('status still lists every source and reports Temporal as unreachable; --repo-only exits with 0', async () => {
    const status = await ask<{ sources: { source: string; newest: string }[]; reasons: { code: string }[] }>(
      8,
      'status',
    )
    expect(status.reasons.map(({ code }) => code)).toContain('temporalUnreachable')
    expect(status.sources).toMatchObject([
      { source: PHYSICAL, newest: taken.at(-1) },
      { source: LOGICAL, newestVerified: taken[0] },
    ])
    expect(await ask(0, 'status', '--repo-only')).toMatchObject({
      sources: status.sources.map(({ source }) => ({ source })),
      running: [],
    })
  })

  it('backup exits with 8, and doctor reports Temporal as unreachable', async () => {
    expect(await refused('backup', LOGICAL)).toMatchObject({ code: 'TEMPORAL_UNREACHABLE', exitCode: 8 })
    expect((await doctor(3, '--only', 'temporal')).filter(({ ok }) => !ok)).toMatchObject([{ name: 'reachable' }])
  })

  it('restore --offline restores a dump from the bucket without a configuration file', async () => {
    const done = await answer<{ id: string; next: string[] }>(
      [...offline, '--into', join(out, 'dump'), LOGICAL],
      0,
      env,
    )
    expect(done.id).toBe(taken[0])
    const file = join(out, 'dump', 'database')
    expect(done.next.at(-1)).toBe(`pg_restore --create --dbname=postgres ${file}`)
    await stack.pair.primary.query('create database copy')
    await run({
      program: findProgram('pg_restore'),
      args: ['--exit-on-error', `--dbname=${stack.pair.primary.connection('copy')}`, file],
    })
    expect(await stack.pair.primary.query('select count(*)::int as rows from writes', 'copy')).toEqual([{ rows: 1000 }])
  })

  it('restore --offline restores a cluster to a path too long for a socket, and the printed command starts it', async () => {
    const into = join(out, 'cluster-'.repeat(15))
    onTestFinished(() => unlinkShortPath(into))
    const done = await answer<{ next: string[] }>([...offline, '--into', into, PHYSICAL], 0, env)
    const [start = '', connect = ''] = done.next.filter((line) => !line.startsWith('#'))
    await run({ program: 'bash', args: ['-c', start], cwd: '/' }, { timeoutMs: 180_000 })
    try {
      const asked = async () => {
        const query = `${connect} -d shop -At -c 'select count(*), pg_is_in_recovery() from writes'`
        const { stdout } = await run({ program: 'bash', args: ['-c', query], cwd: '/' }, { accept: [0, 1, 2] })
        return stdout.trim()
      }
      await until(async () => (await asked()).endsWith('|f'), {
        timeoutMs: 120_000,
        everyMs: 500,
        label: 'the restored cluster to take writes',
      })
      expect(await asked()).toBe('1000|f')
    } finally {
      await run(postgresCommand('pg_ctl', ['-D', join(into, 'data'), '-m', 'immediate', '-w', 'stop']), {
        accept: [0, 1],
      })
    }
  })
})
