/** Tests the operations that need only the repository, and so must work while a failover group has no primary. */
import { access, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import type { RunCompletion } from '../../src/contract/updates-and-signals.ts'
import type { RecoveryReport, RestoreReport } from '../../src/contract/results.ts'
import { processesIn } from '../../src/util/process/find-processes.ts'
import { withClient } from '../support/session.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { ALL_ROLES, createPairSource, type PairSource } from '../support/pair-source.ts'
import { awaitFailureDetails } from '../support/workflows/source.ts'

let source: PairSource
beforeAll(async () => {
  source = await createPairSource()
})
afterAll(async () => source?.destroy())

const recover = (target: object = { endOfLog: true }, tables = ['public.kept']) =>
  source.run<RecoveryReport & RunCompletion>('pointInTimeRecovery', { source: 'shop', target, tables })
const discard = (instance: string, name = 'shop') =>
  source.run<{ host?: string }>('discardInstance', { source: name, instance })
const folderOf = ({ instance, host = '' }: { instance: string; host?: string }) =>
  join(source.scratchDir, host, instance)
const pathExists = (path: string) =>
  access(path).then(
    () => true,
    () => false,
  )
const notes = (connection: string) =>
  withClient(
    connection,
    {},
    async (client) => (await client.query<{ n: number }>('select count(*)::int as n from kept')).rows[0]?.n,
  )

test('four backups on the primary host block neither readiness checks nor recovery, and a fifth waits for a slot', async () => {
  await source.served(ALL_ROLES, async () => {
    await source.run('backup', { source: 'shop', kind: 'full' })
    const pending = async ({ workflowId, runId }: { workflowId: string; runId: string }) => {
      const { raw } = await source.client.workflow.getHandle(workflowId, runId).describe()
      return (raw.pendingActivities ?? []).map(({ heartbeatDetails }) =>
        String(heartbeatDetails?.payloads?.[0]?.data ?? ''),
      )
    }
    const backups = [1, 2, 3, 4, 5].map((n) => source.run<RunCompletion>('backup', { source: `slow${n}` }))
    let waiting: string[] = []
    const fifthWaits = async () => {
      const said: string[] = []
      const running = `WorkflowType = 'backup' and ExecutionStatus = 'Running'`
      for await (const run of source.client.workflow.list({ query: running })) said.push(...(await pending(run)))
      waiting = said.filter((one) => one.includes('waiting for a free slot'))
      return said.length === 5 && waiting.length === 1
    }
    await until(fifthWaits, { timeoutMs: 120_000, everyMs: 500, label: 'four backups at work and a fifth behind them' })
    expect(JSON.parse(waiting[0] ?? '').behind).toHaveLength(4)

    expect(await source.run('evaluateReadiness', { group: 'shop' })).toMatchObject({
      from: 'east',
      fromReachable: true,
    })
    expect(await discard((await recover()).instance)).toMatchObject({ host: 'east' })

    await writeFile(source.slowUntil, '')
    for (const { outcome } of await Promise.all(backups)) expect(outcome).toBe('success')
  })
})

test('discards an instance on the host where it was created, after the primary has moved', async () => {
  await source.served(ALL_ROLES, async () => {
    await source.run('backup', { source: 'dumps' })
    const copy = await recover()
    expect(copy.host).toBe('east')
    expect(await pathExists(folderOf(copy))).toBe(true)
    expect(await notes(copy.connection)).toBe(500)

    await source.pair.primary.supervise('stop')
    const beside = await recover()
    expect(beside, 'the standby answers, the configured host does not').toMatchObject({
      host: 'west',
      walSwitched: false,
    })
    expect(await discard(beside.instance)).toMatchObject({ host: 'west' })

    await source.pair.standby.query('select pg_promote()')
    expect(await discard(copy.instance)).toMatchObject({ discarded: copy.instance, host: 'east' })
    expect(await pathExists(folderOf(copy))).toBe(false)
    expect(await processesIn(folderOf(copy))).toEqual([])
  })
})

test('discarding an unknown instance fails with NOT_FOUND', async () => {
  await source.served(ALL_ROLES, async () => {
    expect(await awaitFailureDetails(discard('pitr-000000000000'))).toMatchObject({
      code: 'NOT_FOUND',
      object: 'pitr-000000000000',
    })
    expect(await awaitFailureDetails(discard('restore-000000000000', 'dumps'))).toMatchObject({ code: 'NOT_FOUND' })
  })
})

test('a discard fails and names the host if a host that may run the instance is unreachable', async () => {
  await source.served('control,data,host:west', async () => {
    const end = await awaitFailureDetails(discard('pitr-000000000000'))
    expect(end).toMatchObject({ code: 'SOURCE_UNREACHABLE', message: expect.stringContaining('east') })
  })
})

describe('while both sites are down', () => {
  beforeAll(async () => {
    await source.pair.standby.supervise('stop')
    const down = async () => (await processesIn(source.pair.standby.config.dataDir)).length === 0
    await until(down, { timeoutMs: 60_000, everyMs: 250, label: 'both sides to be down' })
  })

  test('verifies physical and logical recovery points', async () => {
    await source.served(ALL_ROLES, async () => {
      for (const name of ['shop', 'dumps'])
        expect(await source.run('verifyRestore', { source: name, depth: 'full' })).toMatchObject({
          ok: true,
          source: name,
        })
    })
  })

  test('a point-in-time recovery uses the archived WAL, and reports the skipped WAL switch and a missing table', async () => {
    await source.served(ALL_ROLES, async () => {
      const copy = await recover({ endOfLog: true }, ['nope', 'public.kept'])
      expect(copy).toMatchObject({ walSwitched: false, host: 'east', tables: [{ name: 'public.kept', rows: 500 }] })
      expect(copy).toMatchObject({
        outcome: 'degraded',
        warnings: [{ id: 'not-restored', message: 'the restored database has no table nope' }],
      })
      expect(await notes(copy.connection)).toBe(500)
      expect(copy.tables[0]?.changes).toEqual([expect.stringContaining('Cannot compare it with the live table')])
      expect(await discard(copy.instance)).toMatchObject({ host: 'east' })
      expect(await pathExists(folderOf(copy))).toBe(false)
    })
  })

  test('restores physical and logical recovery points to a new instance', async () => {
    await source.served(ALL_ROLES, async () => {
      for (const name of ['shop', 'dumps']) {
        const restored = await source.run<RestoreReport>('restore', {
          source: name,
          recoveryPoint: 'latest',
          requestedBy: 'ana',
        })
        expect(await notes(String(restored.connection))).toBe(500)
        await discard(restored.instance, name)
        expect(await pathExists(folderOf(restored))).toBe(false)
      }
    })
  })

  test('a failed recovery leaves no instance running', async () => {
    await source.served(ALL_ROLES, async () => {
      expect(await awaitFailureDetails(recover({ name: 'never' }))).toMatchObject({ code: 'TARGET_NOT_REACHED' })
      expect(await processesIn(source.scratchDir)).toEqual([])
    })
  })

  test('a backup fails with SOURCE_UNREACHABLE', async () => {
    await source.served(ALL_ROLES, async () => {
      expect(await awaitFailureDetails(source.run('backup', { source: 'shop' }))).toMatchObject({
        code: 'SOURCE_UNREACHABLE',
      })
    })
  })
})

test('while both sites accept writes, a backup fails but verification still works', async () => {
  for (const site of [source.pair.primary, source.pair.standby]) {
    await site.supervise('start')
    const writes = () =>
      site.query('select pg_is_in_recovery() as standby').then(
        ([row]) => row?.['standby'] === false,
        () => false,
      )
    await until(writes, { timeoutMs: 60_000, label: `${site.name} to take writes` })
  }
  await source.served(ALL_ROLES, async () => {
    expect(await awaitFailureDetails(source.run('backup', { source: 'shop' }))).toMatchObject({
      message: expect.stringContaining('both sites accept writes'),
    })
    expect(await source.run('verifyRestore', { source: 'shop', depth: 'restore' })).toMatchObject({ ok: true })
  })
})
