/**
 * Tests restores through the real workflows, for an event store and for a database that needs a library which the
 * worker lacks.
 */
import { globSync } from 'node:fs'
import { readFile, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { LENSES } from '../../scripts/sources/event-store.ts'
import { openEvents } from '../../scripts/sources/events.ts'
import type { OpenSample, SampleSource } from '../../scripts/sources/sample.ts'
import { createCluster } from '../../scripts/toolbox/postgres.ts'
import { withClient } from '../../src/postgres/connection/client.ts'
import { holdfast } from '../support/cli.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'
import { askSql } from '../support/events.ts'
import { warningsOf } from '../support/warnings.ts'

let stack: SourceStack
let sample: SampleSource
let id: string
const connection = () => sample.env['EVENTS_DSN'] ?? ''
const count = async (what: string, from = connection()) =>
  Number((await askSql(from, `select count(*) as n from ${what}`))[0]?.['n'])
const LIVE = { source: 'events', inPlace: true, requestedBy: 'ana' } as const

const openShop: OpenSample = async () => {
  const cluster = await createCluster({ dbname: 'shop' })
  await cluster.query(
    `create table orders as select 7 as n; create function gone(text) returns text language c as '$libdir/unaccent', 'unaccent_dict';
     update pg_proc set probin = '$libdir/no_such_library' where proname = 'gone'`,
    'shop',
  )
  const sample: Partial<SampleSource> = {
    driver: 'postgres-logical',
    config: { connection: '${env:SHOP}' },
    env: { SHOP: cluster.connection('shop') },
    close: () => cluster.destroy(),
  }
  return sample as SampleSource
}

beforeAll(async () => {
  stack = await openSourceStack({
    shop: openShop,
    events: async (dir) => {
      const opened = await openEvents(dir)
      // Succeeds if the number of events in the event log equals the number in the file `expected`.
      const baseline = {
        run: ['sh', '-c', 'psql -XAtc "select count(*) from event_core.event_log" "$DATABASE_URL" | cmp - expected'],
        cwd: dir,
      }
      await writeFile(join(dir, 'expected'), '400\n')
      return { ...opened, config: { ...opened.config, events: { lenses: LENSES, baseline } } }
    },
  })
}, 300_000)
afterAll(() => stack?.close())

describe('an event store', { timeout: 300_000 }, () => {
  beforeAll(async () => {
    sample = stack.samples['events'] as SampleSource
    id = (await stack.run('backup', { source: 'events', verify: 'full' })).id
    await sample.change()
  })

  it('is recovered to a sequence number in a new instance, without changing the live store', async () => {
    const copy = await stack.run('pointInTimeRecovery', {
      source: 'events',
      target: { sequence: 250 },
      tables: ['event_core.event_log'],
    })
    expect(copy).toMatchObject({
      base: id,
      stoppedAt: { sequence: '250' },
      tables: [{ name: 'event_core.event_log', rows: 250 }],
      notes: expect.arrayContaining([expect.stringContaining('lens_rel had processed events up to 400')]),
    })
    expect(await count('event_core.outbox', copy.connection)).toBe(250)
    expect(await count('event_core.event_log')).toBe(420)
    await stack.run('discardInstance', { source: 'events', instance: copy.instance })
  })

  it('has one lens restored in place, and keeps its event log', async () => {
    await askSql(connection(), 'delete from lens_sem.embedding')
    const lens = { ...LIVE, recoveryPoint: id, parts: ['lens_sem'], mode: 'empty' as const, safetyBackup: false }
    const confirm = await fingerprint()
    const restored = await stack.run('restore', { ...lens, confirm })
    expect(restored.notes).toEqual(['lens_sem now matches the backup; sem continues from 400'])
    expect([await count('lens_sem.embedding'), await count('event_core.event_log')]).toEqual([400, 420])
    // The event log has grown, so the baseline check fails. That causes a warning, but no rollback of the lens.
    expect(warningsOf(restored)).toEqual([expect.stringContaining('baseline failed')])
  })

  it('is restored in place to a sequence number after a safety backup, and passes the baseline check', async () => {
    const store = { ...LIVE, recoveryPoint: id, target: { sequence: 400 } }
    const restored = await stack.run('restore', { ...store, confirm: await fingerprint() })
    expect(restored.safetyBackup).toMatch(/_pre_restore$/)
    expect(restored.warnings).toBeUndefined()
    expect(await count('event_core.event_log')).toBe(400)
    expect(await sample.leftovers()).toEqual([])
  })
})

describe('a database that needs a missing library', { timeout: 300_000 }, () => {
  const cli = (...args: string[]) => holdfast(['--config', stack.configFile, ...args])
  beforeAll(async () => {
    expect(await cli('backup', 'shop')).toMatchObject({ code: 0 })
  })

  it.each([
    ['restore shop', 3],
    ['verify shop --keep', 7],
  ])(
    '%s names the missing function, and shows how to connect to and discard the instance',
    async (command, exitCode) => {
      const { code, stdout, stderr } = await cli(...command.split(' '))
      const said = stdout + stderr
      const instance = /holdfast instance discard shop (\S+)/.exec(said)?.[1] ?? ''
      onTestFinished(async () => expect(await cli('instance', 'discard', 'shop', instance)).toMatchObject({ code: 0 }))
      expect([code, said]).toEqual([
        exitCode,
        expect.stringMatching(/missing: function public\.gone.*install this library/),
      ])
      const connection = /"(host=[^"]+)"/.exec(said)?.[1] ?? ''
      expect((await withClient(connection, {}, (client) => client.query('table public.orders'))).rows).toEqual([
        { n: 7 },
      ])
    },
  )

  it('a dump that a restore found corrupt is skipped by the next restore', async () => {
    const files = () => globSync(join(dirname(stack.configFile), 'hot/**/database*.age'))
    // The first backup has failed verification, so take another one to fall back to.
    expect(await cli('backup', 'shop')).toMatchObject({ code: 0 })
    const before = files()
    expect(await cli('backup', 'shop')).toMatchObject({ code: 0 })
    const [file = ''] = files().filter((one) => !before.includes(one))
    const bytes = await readFile(file)
    await writeFile(file, bytes.fill(0, bytes.length - 16))
    expect(await cli('restore', 'shop')).toMatchObject({
      code: 7,
      stderr: expect.stringContaining('is now marked as failed'),
    })
    const { stdout, stderr } = await cli('restore', 'shop')
    const instance = /holdfast instance discard shop (\S+)/.exec(stdout + stderr)?.[1] ?? ''
    expect(await cli('instance', 'discard', 'shop', instance)).toMatchObject({ code: 0 })
    expect(stdout + stderr).toContain('is newer, but was not used')
  })
})

async function fingerprint(): Promise<string> {
  const [row] = await askSql(
    connection(),
    `select (select system_identifier from pg_control_system()) || '/' || datname || '/' || oid as it from pg_database where datname = current_database()`,
  )
  return String(row?.['it'])
}
