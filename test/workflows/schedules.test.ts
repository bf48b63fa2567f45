import { type Client, type ScheduleSummary, WorkflowNotFoundError } from '@temporalio/client'
import proto from '@temporalio/proto'
import { afterAll, afterEach, beforeAll, describe, expect, it } from 'vitest'
import { startTemporal, type TemporalServer } from '../../scripts/toolbox/temporal.ts'
import { parseConfig } from '../../src/config/load.ts'
import type { Config } from '../../src/config/schema.ts'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { WORKFLOWS } from '../../src/contract/inputs.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { inspectSchedules } from '../../src/monitoring/status/schedule-health.ts'
import { connectClient } from '../../src/util/network/temporal-connection.ts'
import { NOTIFY_SCHEDULE_ID, planSchedules, reconcileSchedules } from '../../src/temporal/schedules.ts'
import { registerSearchAttributes } from '../../src/temporal/search-attributes.ts'

const base = `
repositories: { hot: { type: folder, path: /srv/backups } }
encryption: { recipients: [age1x], check: false }
signing: { keyId: a, publicKeys: { a: QQ== } }
`
const site = (address: string): string =>
  `{ host: h, address: ${address}, dataDir: /d, supervisor: { start: [a], stop: [a], mask: [a], unmask: [a] } }`
const config = (orders: string, more = ''): Config =>
  parseConfig(
    `${base}
sources:
  orders:
    driver: postgres-physical
    connection: dbname=orders
    repository: hot
    host: db1
    stanza: orders
    pgbackrestConfig: /etc/pgbackrest.conf
    ${orders.trim().split('\n').join('\n    ')}
${more}`,
    'holdfast.yaml',
  )

const everything = config(
  `
schedules:
  full: { calendar: "Sun 02:00" }
  incremental: { calendar: "Mon-Sat 02:00", timezone: Europe/Berlin }
  walSwitch: { calendar: "every 15m" }
  retention: { calendar: "daily 05:00" }
  verify: { calendar: "monthly 1 04:00" }
verify: { read: weekly, restore: monthly }
`,
  `failoverGroups:
  pair:
    database: { user: a, replicationUser: r, slot: s }
    primary: east
    sites: { east: ${site('127.0.0.2')}, west: ${site('127.0.0.3')} }
    fence: [{ type: stop-instance }]
`,
)

let server: TemporalServer
let client: Client
beforeAll(async () => {
  server = await startTemporal()
  client = await connectClient(server)
})
afterAll(async () => {
  await client?.connection.close()
  await server?.stop()
})

const ids = async (): Promise<string[]> => {
  const found: string[] = []
  for await (const { scheduleId } of client.schedule.list()) found.push(scheduleId)
  return found.sort()
}
const listed = (wanted: string[]): Promise<true> =>
  until(async () => JSON.stringify(await ids()) === JSON.stringify(wanted), {
    timeoutMs: 60_000,
    label: `the listing of ${wanted}`,
  })

describe('planSchedules', () => {
  it('plans existing workflow types with valid input', () => {
    const planned = planSchedules(everything)
    expect(planned.map(({ id, workflowType, input }) => [id, workflowType, input])).toEqual([
      ['holdfast/orders/full', 'backup', { source: 'orders', kind: 'full' }],
      ['holdfast/orders/incremental', 'backup', { source: 'orders', kind: 'incremental' }],
      ['holdfast/orders/retention', 'retention', { source: 'orders' }],
      ['holdfast/orders/verify', 'verifyRestore', { source: 'orders', depth: 'full' }],
      ['holdfast/orders/verify-read', 'verifyRestore', { source: 'orders', depth: 'read' }],
      ['holdfast/orders/verify-restore', 'verifyRestore', { source: 'orders', depth: 'restore' }],
      ['holdfast/orders/walSwitch', 'walSwitch', { source: 'orders' }],
      ['holdfast/pair/readiness', 'evaluateReadiness', { group: 'pair' }],
    ])
    for (const { workflowType, input } of planned) WORKFLOWS[workflowType].schema.parse(input)
  })

  it('plans the key check weekly by default, and allows changing or disabling it', () => {
    const keys = (check: string) => {
      const text = `${base.replace(', check: false', check)}sources: { orders: { driver: files, root: /etc, repository: hot } }`
      return planSchedules(parseConfig(text, 'holdfast.yaml'))
    }
    const planned = {
      id: 'holdfast/keys',
      workflowType: 'checkKeys',
      workflowId: 'checkKeys/keys',
      input: {},
      summary: 'keys, weekly UTC',
    }
    expect(keys('')).toMatchObject([{ ...planned, calendar: { comment: 'weekly' } }])
    expect(keys(', check: "daily 05:00"')).toMatchObject([{ ...planned, summary: 'keys, daily 05:00 UTC' }])
    expect(keys(', check: false')).toEqual([])
    expect(() => keys(', check: now and then')).toThrow(/encryption\.check/)
    expect(planSchedules(parseConfig(`${base.replace(', check: false', '')}sources: {}`, 'holdfast.yaml'))).toEqual([])
  })

  it('plans the incident check every minute if a channel, heartbeat or ping is configured', () => {
    const notifying = (more: string, source = '') => {
      const text = `${base}sources: { orders: { driver: files, root: /etc, repository: hot${source} } }\nnotifications: ${more}`
      return planSchedules(parseConfig(text, 'holdfast.yaml'))
    }
    const planned = {
      id: 'holdfast/incidents',
      workflowType: 'notify',
      input: { repeatFor: '30m' },
      calendar: { comment: 'every 1m' },
    }
    expect(notifying('{ channels: { chat: { type: slack, url: "https://a.example" } } }')).toMatchObject([planned])
    expect(notifying('{ heartbeat: "https://a.example" }')).toMatchObject([planned])
    expect(notifying('{}', ', ping: "https://a.example"')).toMatchObject([planned])
    expect(notifying('{ contacts: [Ana] }')).toEqual([])
  })

  it('plans valid workflow input for every kind of schedule', () => {
    const all = ['full', 'incremental', 'differential', 'walSwitch', 'retention', 'verify']
    const planned = planSchedules(
      config(`schedules: { ${all.map((name) => `${name}: { calendar: hourly }`).join(', ')} }`),
    )
    expect(planned).toHaveLength(all.length)
    for (const { workflowType, input } of planned) WORKFLOWS[workflowType].schema.parse(input)
  })
})

// Temporal answers a describe call only after the schedule's own workflow has processed it. On a busy machine this
// takes many seconds.
describe('reconcileSchedules', { timeout: 300_000 }, () => {
  afterEach(async () => {
    // The list is eventually consistent, so a new schedule can appear in it after the others were deleted.
    const deleteListed = async () => {
      const found = await ids()
      await Promise.allSettled(found.map((id) => client.schedule.getHandle(id).delete()))
      return found
    }
    await expect.poll(deleteListed, { timeout: 120_000 }).toEqual([])
  })

  it('a dry run reports the differences and changes nothing', async () => {
    const wanted = planSchedules(everything).map(({ id }) => id)
    expect(await reconcileSchedules(client, everything, { dryRun: true })).toEqual({
      create: wanted,
      update: [],
      delete: [],
      unchanged: [],
    })
    expect(await ids()).toEqual([])
  })

  it('creates the schedules as configured, and is idempotent', async () => {
    const wanted = planSchedules(everything).map(({ id }) => id)
    expect(await reconcileSchedules(client, everything, { dryRun: false })).toMatchObject({
      create: wanted,
      unchanged: [],
    })
    expect(await reconcileSchedules(client, everything, { dryRun: false })).toEqual({
      create: [],
      update: [],
      delete: [],
      unchanged: wanted,
    })

    const { spec, policies, action, state } = await client.schedule.getHandle('holdfast/orders/incremental').describe()
    expect(spec.timezone).toBe('Europe/Berlin')
    expect(spec.calendars?.[0]).toMatchObject({
      hour: [{ start: 2 }],
      minute: [{ start: 0 }],
      dayOfWeek: [{ start: 'MONDAY', end: 'SATURDAY' }],
      comment: 'Mon-Sat 02:00',
    })
    expect(policies).toMatchObject({ overlap: 'SKIP', catchupWindow: 86_400_000, pauseOnFailure: false })
    expect(action).toMatchObject({
      workflowType: 'backup',
      taskQueue: 'holdfast',
      args: [{ source: 'orders', kind: 'incremental' }],
      workflowId: 'backup/orders/incremental',
    })
    expect(state.note).toContain('holdfast apply')
    await listed(wanted)
  })

  it('creates schedules whose next run times match their calendars', async () => {
    await reconcileSchedules(client, everything, { dryRun: false })
    const times = async (name: string): Promise<Date[]> =>
      (await client.schedule.getHandle(`holdfast/${name}`).describe()).info.nextActionTimes
    const jitter = (date: Date): number => (date.getTime() / 1000) % 900
    for (const at of await times('orders/walSwitch')) expect(jitter(at)).toBeLessThanOrEqual(10)
    for (const at of await times('orders/full')) expect([at.getUTCDay(), at.getUTCHours()]).toEqual([0, 2])
    for (const at of await times('orders/verify')) expect([at.getUTCDate(), at.getUTCHours()]).toEqual([1, 4])
    for (const at of await times('pair/readiness')) expect(at.getUTCMinutes() % 30).toBeLessThanOrEqual(1)
  })

  it('runs a cron line with lists at exactly its times', async () => {
    await reconcileSchedules(client, config('schedules: { full: { calendar: "0 2,14 1,15 * *" } }'), { dryRun: false })
    const { nextActionTimes } = (await client.schedule.getHandle('holdfast/orders/full').describe()).info
    const times = nextActionTimes.map((at) => at.toISOString().slice(8, 13))
    expect(new Set(times)).toEqual(new Set(['01T02', '01T14', '15T02', '15T14']))
  })

  it('runs exactly once per day or week across daylight saving time changes', async () => {
    // Gaza's changes in 2037 follow no yearly rule. Use only zones on which the time zone data of Node and of Temporal
    // agree.
    for (const timezone of ['Europe/Berlin', 'America/New_York', 'Asia/Gaza']) {
      const schedules = `{ full: { calendar: "Sun 02:00", timezone: ${timezone} }, incremental: { calendar: "daily 02:30", timezone: ${timezone} } }`
      await reconcileSchedules(client, config(`schedules: ${schedules}`), { dryRun: false })
      const day = (at: Date) => at.toLocaleDateString('sv', { timeZone: timezone })
      const runs = async (name: string, year: number) => {
        const [startTime, endTime] = [year, year + 1].map((each) =>
          proto.google.protobuf.Timestamp.fromObject({ seconds: Date.UTC(each, 0, 1, 12) / 1000 }),
        )
        const request = { namespace: 'default', scheduleId: `holdfast/orders/${name}`, startTime, endTime }
        const { startTime: times } = await client.connection.workflowService.listScheduleMatchingTimes(request)
        return times.map((time) => day(new Date(Number(time.seconds) * 1000)))
      }
      for (const year of [2027, 2037]) {
        const daily = await runs('incremental', year)
        expect([daily.length, new Set(daily).size], `${timezone} ${year}`).toEqual([365, 365])
        const weekly = await runs('full', year)
        expect([weekly.length, new Set(weekly).size], `${timezone} ${year}`).toEqual([52, 52])
      }
    }
  })

  it('updates a changed schedule and keeps it paused', async () => {
    await reconcileSchedules(
      client,
      config('schedules: { full: { calendar: "Sun 02:00" }, retention: { calendar: hourly } }'),
      {
        dryRun: false,
      },
    )
    await client.schedule.getHandle('holdfast/orders/full').pause('the disk is being replaced')
    const later = config('schedules: { full: { calendar: "Sat 23:30" }, retention: { calendar: hourly } }')
    expect(await reconcileSchedules(client, later, { dryRun: true })).toMatchObject({
      update: ['holdfast/orders/full'],
    })
    expect(await reconcileSchedules(client, later, { dryRun: false })).toEqual({
      create: [],
      update: ['holdfast/orders/full'],
      delete: [],
      unchanged: ['holdfast/orders/retention'],
    })
    expect(await reconcileSchedules(client, later, { dryRun: false })).toMatchObject({
      update: [],
      unchanged: ['holdfast/orders/full', 'holdfast/orders/retention'],
    })
    const { spec, state } = await client.schedule.getHandle('holdfast/orders/full').describe()
    expect(spec.calendars?.[0]).toMatchObject({ hour: [{ start: 23 }], minute: [{ start: 30 }] })
    expect(state).toMatchObject({ paused: true, note: 'the disk is being replaced' })
  })

  it('deletes only its own schedules that are no longer configured', async () => {
    await reconcileSchedules(
      client,
      config('schedules: { full: { calendar: "Sun 02:00" }, retention: { calendar: hourly } }'),
      {
        dryRun: false,
      },
    )
    const action = { type: 'startWorkflow', workflowType: 'other', taskQueue: 'other', workflowId: 'other' } as const
    await client.schedule.create({
      scheduleId: 'of-somebody-else',
      spec: {},
      action: { ...action, taskQueue: 'holdfast' },
    })
    await client.schedule.create({ scheduleId: 'holdfast/of/another-installation', spec: {}, action })
    await listed([
      'holdfast/of/another-installation',
      'holdfast/orders/full',
      'holdfast/orders/retention',
      'of-somebody-else',
    ])
    const less = config('schedules: { full: { calendar: "Sun 02:00" } }')
    expect(await reconcileSchedules(client, less, { dryRun: true })).toMatchObject({
      delete: ['holdfast/orders/retention'],
    })
    expect(await reconcileSchedules(client, less, { dryRun: false })).toEqual({
      create: [],
      update: [],
      delete: ['holdfast/orders/retention'],
      unchanged: ['holdfast/orders/full'],
    })
    await listed(['holdfast/of/another-installation', 'holdfast/orders/full', 'of-somebody-else'])
  })

  it('changes nothing if another installation has schedules in the namespace, unless it takes over', async () => {
    const first = config('schedules: { full: { calendar: "Sun 02:00" }, retention: { calendar: hourly } }')
    const withKeys = (...keys: string[]) => ({
      ...config('schedules: { full: { calendar: "Mon 02:00" } }'),
      repositories: {},
      signing: { ...first.signing, publicKeys: Object.fromEntries(keys.map((key) => [key, key])) },
    })
    await reconcileSchedules(client, first, { dryRun: false })
    await listed(['holdfast/orders/full', 'holdfast/orders/retention'])
    const refusal = { code: 'CONFIG_INVALID', next: expect.stringContaining('take-over --here') }
    await expect(reconcileSchedules(client, withKeys('a'), { dryRun: false })).rejects.toMatchObject(refusal)
    expect((await reconcileSchedules(client, first, { dryRun: true })).unchanged).toHaveLength(2)

    await reconcileSchedules(client, withKeys('a'), { dryRun: false, takeOver: true })
    await expect(reconcileSchedules(client, first, { dryRun: true })).rejects.toMatchObject(refusal)
    // An installation stays the same while it replaces its keys one by one.
    for (const keys of [['a', 'b'], ['b']])
      expect(await reconcileSchedules(client, withKeys(...keys), { dryRun: false })).toMatchObject({
        unchanged: ['holdfast/orders/full'],
      })
  })

  it('lets several processes create the same schedule at once', async () => {
    const same = config('schedules: { full: { calendar: "Sun 02:00" } }')
    await Promise.all([1, 2, 3].map(() => reconcileSchedules(client, same, { dryRun: false })))
    expect(await reconcileSchedules(client, same, { dryRun: true })).toMatchObject({ create: [], update: [] })
  })

  it('reports a schedule as missed if it does not exist or was due, but not before its first run time', async () => {
    const hourly = config('schedules: { retention: { calendar: hourly }, full: { calendar: hourly } }')
    await reconcileSchedules(client, config('schedules: { retention: { calendar: hourly } }'), { dryRun: false })
    await client.schedule.getHandle('holdfast/orders/retention').pause()
    await listed(['holdfast/orders/retention'])
    const there: ScheduleSummary[] = []
    for await (const one of client.schedule.list()) there.push(one)
    const look = (now: number) => inspectSchedules(client, hourly, there, now)
    const [full, retention] = await look(Date.now())
    // This schedule is configured, but `holdfast apply` has not created it yet.
    expect(full).toMatchObject({ schedule: 'orders/full', missedAt: expect.any(String) })
    expect(retention).toEqual({ schedule: 'orders/retention', sources: ['orders'], isPaused: true })
    expect((await look(Date.now() + 3 * 3_600_000))[1]).toMatchObject({
      schedule: 'orders/retention',
      missedAt: expect.any(String),
    })
  })

  it('creates a schedule that starts the workflow on its task queue when triggered', async () => {
    await reconcileSchedules(client, config('schedules: { full: { calendar: "Sun 02:00" } }'), { dryRun: false })
    await client.schedule.getHandle('holdfast/orders/full').trigger()
    const workflowId = await until(
      async () =>
        (await client.schedule.getHandle('holdfast/orders/full').describe()).info.recentActions[0]?.action.workflow
          .workflowId,
      { timeoutMs: 60_000, label: 'the run' },
    )
    expect(workflowId).toMatch(/^backup\/orders\/full-\d{4}-/)
    const run = client.workflow.getHandle(workflowId)
    const { type, taskQueue } = await until(
      () =>
        run.describe().catch((error: unknown) => {
          if (error instanceof WorkflowNotFoundError) return undefined
          throw error
        }),
      { timeoutMs: 60_000, label: 'the run' },
    )
    expect([type, taskQueue]).toEqual(['backup', 'holdfast'])
    await run.terminate()
  })
})

describe('search attributes', () => {
  it('are registered idempotently as keywords', async () => {
    expect((await registerSearchAttributes(client)).sort()).toEqual(
      Object.values(SEARCH_ATTRIBUTES)
        .map(({ name }) => name)
        .sort(),
    )
    expect(await registerSearchAttributes(client)).toEqual([])
    const { customAttributes } = await client.connection.operatorService.listSearchAttributes({ namespace: 'default' })
    for (const { name } of Object.values(SEARCH_ATTRIBUTES)) expect(customAttributes[name]).toBe(2)
  })

  it('cannot be registered if one exists with another type', async () => {
    const other = await startTemporal({ searchAttributes: { [SEARCH_ATTRIBUTES.source.name]: 'Int' } })
    const second = await connectClient(other)
    try {
      await expect(registerSearchAttributes(second)).rejects.toMatchObject({
        code: 'NOT_READY',
        object: SEARCH_ATTRIBUTES.source.name,
      })
    } finally {
      await second.connection.close()
      await other.stop()
    }
  })
})

describe('connectClient', () => {
  it('names the unreachable address in the error', async () => {
    await expect(connectClient({ address: '127.0.0.1:9', namespace: 'default' })).rejects.toMatchObject({
      code: 'TEMPORAL_UNREACHABLE',
      object: '127.0.0.1:9',
    })
  })

  it('rejects a missing TEMPORAL_CONFIG_FILE, which the SDK would ignore', async () => {
    process.env.TEMPORAL_CONFIG_FILE = '/nowhere/temporal.toml'
    try {
      await expect(connectClient(server)).rejects.toMatchObject({
        code: 'CONFIG_INVALID',
        object: '/nowhere/temporal.toml',
      })
    } finally {
      delete process.env.TEMPORAL_CONFIG_FILE
    }
  })

  it('uses the credentials of a profile only for the address of that profile and its standby', async () => {
    Object.assign(process.env, { TEMPORAL_ADDRESS: 'cloud.example:7233', TEMPORAL_API_KEY: 'a key for the cloud' })
    try {
      const { connectionSettings } = await import('../../src/util/network/temporal-connection.ts')
      expect(connectionSettings(server.address)).toEqual({ address: server.address })
      expect(connectionSettings('cloud.example:7233')).toMatchObject({ apiKey: 'a key for the cloud', tls: true })
      const standby = connectionSettings('west.example:7233', { address: 'cloud.example:7233' })
      expect(standby).toMatchObject({ address: 'west.example:7233', apiKey: 'a key for the cloud', tls: true })
      const own = await connectClient(server)
      await own.connection.close()
    } finally {
      delete process.env.TEMPORAL_ADDRESS
      delete process.env.TEMPORAL_API_KEY
    }
  })
})

it('ends the check for incidents that a deleted schedule has left running, when it creates that schedule again', async () => {
  const notifying = config(
    '',
    'notifications: { channels: { chat: { type: webhook, url: "https://example.com/hook" } } }',
  )
  await registerSearchAttributes(client)
  await reconcileSchedules(client, notifying, { dryRun: false })
  const schedule = client.schedule.getHandle(NOTIFY_SCHEDULE_ID)
  await schedule.trigger()
  const findRun = async () =>
    (
      await Array.fromAsync(client.workflow.list({ query: "WorkflowType = 'notify' AND ExecutionStatus = 'Running'" }))
    )[0]
  const { workflowId } = await until(findRun, { timeoutMs: 60_000, label: 'a check for incidents' })
  await schedule.delete()

  await reconcileSchedules(client, notifying, { dryRun: false })
  expect((await client.workflow.getHandle(workflowId).describe()).status.name).toBe('TERMINATED')
})
