/** Tests restore drills through the command line, on real PostgreSQL servers with a WAL archive, and on Redis. */
import { globSync, mkdirSync } from 'node:fs'
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, test, vi } from 'vitest'
import { createCleanup, type Stack, startStack } from '../../scripts/quickstart/stack.ts'
import { openRedis } from '../../scripts/sources/redis.ts'
import type { DrillReport } from '../../src/contract/drills.ts'
import { EXIT } from '../../src/core/errors.ts'
import { answer, holdfast, refusal } from '../support/cli.ts'
import { postponeSchedules } from '../support/postpone-schedules.ts'
import { waitForWorkers } from '../support/workers-ready.ts'
import { listScratchDir } from '../support/scratch-dir.ts'

const cleanup = createCleanup()
let stack: Stack
const on = (...args: string[]) => ['--config', stack.configFile, ...args]
const drill = (...args: string[]) => on('drill', 'run', '--scope', 'restore', ...args)
const listScratch = () => listScratchDir(join(stack.dir, 'scratch'))
// The archiver's own counter is updated a moment after a switch has completed, so it cannot serve as the baseline.
const readCurrentSegment = () => stack.pair.primary.query('select pg_walfile_name(pg_current_wal_insert_lsn())')

beforeAll(async () => {
  // startStack changes TMPDIR. Stubbing it first lets afterAll restore it.
  vi.stubEnv('TMPDIR', process.env['TMPDIR'])
  stack = await startStack(() => {}, cleanup, new AbortController().signal, {
    samples: [['cache', async () => openRedis]],
    adjust(config) {
      postponeSchedules(config)
      mkdirSync(join(process.env['TMPDIR'] ?? '', 'disk'))
      config.repositories['disk'] = { type: 'folder', path: join(process.env['TMPDIR'] ?? '', 'disk') }
      Object.assign(config.sources['shop-logical'] ?? {}, { repository: 'disk' })
      const scenarios = { corruption: { rto: '4h', rpo: '1h' }, server: { rto: '5m', rpo: '0s' } }
      Object.assign(config, { scenarios, sets: { everything: { sources: ['shop', 'cache'] } } })
    },
  })
  await waitForWorkers(stack)
  await answer(on('apply'))
  await stack.pair.primary.query('create table writes (id int primary key); insert into writes values (1)')
  // A timed switch would be mistaken for one that a drill has caused.
  await stack.pair.primary.query('alter system set archive_timeout = 0')
  await stack.pair.primary.query('select pg_reload_conf()')
})
afterAll(async () => {
  await cleanup.end()
  vi.unstubAllEnvs()
})

test('is refused with the next command if there is nothing to restore', async () => {
  expect(await refusal(drill('shop-logical'))).toMatchObject({
    code: 'NOT_FOUND',
    next: 'holdfast backup shop-logical',
  })
  expect(await refusal(drill('everything'))).toMatchObject({
    code: 'NOT_FOUND',
    next: 'holdfast backup --set everything',
  })
  await answer(on('backup', 'shop-logical'))
  const noWal = await refusal(drill('shop-logical', '--from', 'random-time'))
  expect(noWal).toMatchObject({
    code: 'TARGET_OUT_OF_RANGE',
    next: expect.stringContaining('--from random shop-logical'),
  })
  const unknown = await refusal(on('restore', 'shop-logical', '--scenario', 'flood'))
  expect(unknown.message).toContain('There is no scenario "flood"; the configuration has corruption, server')
})

test('compares a restored dump with its manifest, and fails if the dump is older than the scenario allows', async () => {
  const report = await answer<DrillReport>(drill('shop-logical', '--scenario', 'server'), EXIT.integrity)
  expect(report).toMatchObject({ verdict: 'failed', cleanup: { ok: true } })
  expect(report.recoveries).toMatchObject([
    { measurement: { scenario: 'server', rto: { met: true }, rpo: { met: false } } },
  ])
  expect(report.checks.filter(({ ok }) => !ok)).toEqual([])
  expect(report.checks.map(({ name }) => name)).toContain('shop-logical: the writes table has rows')
  expect(await listScratch()).toEqual([])
})

test('restores a set with all its archived WAL, and does not make the live server archive more', async () => {
  await holdfast(on('backup', '--set', 'everything'))
  const backedUpAt = Date.now()
  await stack.pair.primary.query('insert into writes values (2)')
  await stack.client.workflow.execute('walSwitch', {
    taskQueue: 'holdfast',
    workflowId: 'switch',
    args: [{ source: 'shop' }],
  })
  const segment = await readCurrentSegment()
  const report = await answer<DrillReport>(drill('everything', '--scenario', 'corruption'))
  expect(report).toMatchObject({
    verdict: 'passed',
    cleanup: { ok: true, detail: expect.stringContaining('2 scratch instances') },
  })
  const met = { rto: { met: true }, rpo: { met: true } }
  expect(report.recoveries).toMatchObject(
    ['everything', 'shop', 'cache'].map((name) => ({ name: `restore of ${name}`, measurement: met })),
  )
  const [, restoredState = ''] = /restored state of (\S+)/.exec(report.recoveries[1]?.measurement.rpo.basis ?? '') ?? []
  expect(Date.parse(restoredState)).toBeGreaterThanOrEqual(backedUpAt)
  expect(report.skipped).toContainEqual(expect.stringMatching(/^shop: the contents were not compared/))
  expect(await readCurrentSegment()).toEqual(segment)
  expect(await listScratch()).toEqual([])
})

test('restores a random recovery set and a random moment, records the choice, and does not judge their age', async () => {
  await stack.client.workflow.execute('walSwitch', {
    taskQueue: 'holdfast',
    workflowId: 'switch',
    args: [{ source: 'shop' }],
  })
  const segment = await readCurrentSegment()
  const set = await answer<DrillReport>(drill('everything', '--from', 'random', '--scenario', 'server'))
  expect(set.summary).toMatch(/a random recovery set, \d{8}_\d{6}_everything/)
  expect(set.checks).toContainEqual(expect.objectContaining({ name: 'shop: restore point', ok: true }))
  const moment = await answer<DrillReport>(drill('everything', '--from', 'random-time', '--scenario', 'server'))
  expect(moment.summary).toMatch(/a random moment, \d{4}-.*Z; 2 of 2 sources/)
  expect(moment.checks).toContainEqual(expect.objectContaining({ name: 'shop: replay stopped', ok: true }))
  for (const { measurement } of [...set.recoveries, ...moment.recoveries])
    expect(measurement.rpo).toEqual({ objectiveSeconds: 0, basis: 'the drill restored an earlier state on purpose' })
  expect(await readCurrentSegment()).toEqual(segment)
  expect(await listScratch()).toEqual([])
})

test('fails on a damaged backup, measures nothing, and leaves nothing behind', async () => {
  for (const file of globSync(join(process.env['TMPDIR'] ?? '', 'disk/**/*.age'))) {
    const bytes = await readFile(file)
    await writeFile(file, bytes.fill(0, bytes.length - 8))
  }
  const { code, stdout } = await holdfast(drill('shop-logical', '--scenario', 'corruption'))
  expect(code).toBe(EXIT.integrity)
  expect(stdout).toContain('shop-logical: restore: expected a complete restore, found ')
  expect(stdout).toContain('not measured')
  expect(await listScratch()).toEqual([])
})

test('a point-in-time recovery prints its recovery time and data loss against the scenario', async () => {
  const { stdout } = await holdfast(on('restore', 'shop', '--target', 'end-of-log', '--scenario', 'corruption'))
  const [, instance = ''] = /instance discard shop (\S+)/.exec(stdout) ?? []
  await answer(on('instance', 'discard', 'shop', instance))
  expect(stdout).toMatch(/^Recovery time: .*; within the objective of 4 h \(scenario corruption\)$/m)
  expect(stdout).toMatch(/^Age of the restored data: .*; within the objective of 1 h/m)
})
