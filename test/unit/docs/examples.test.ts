/** Tests that each example configuration loads and has the schedules and retention rules of its recovery plan. */
import { readdirSync, readFileSync } from 'node:fs'
import { describe, expect, it } from 'vitest'
import { parse } from 'yaml'
import { loadConfig } from '../../../src/config/load.ts'
import { resolveRetentionRules } from '../../../src/config/merge-retention-settings.ts'
import type { Config } from '../../../src/config/schema.ts'
import { planSchedules } from '../../../src/temporal/schedules.ts'

const FOLDER = new URL('../../../examples/', import.meta.url)
const files = readdirSync(FOLDER, { recursive: true, encoding: 'utf8' }).filter((name) => name.endsWith('.yaml'))
const load = (file: string) => loadConfig(new URL(file, FOLDER).pathname)

/** Columns: schedule, calendar, workflow type with its main input. */
const SCHEDULES: Record<string, [string, string, string][]> = {
  'mnx-event-store/holdfast.yaml': [
    ['configuration/verify-restore', 'weekly', 'verifyRestore restore'],
    ['nexus-wal/full', 'daily 01:00', 'backup full'],
    ['nexus-wal/verify-restore', 'weekly', 'verifyRestore restore'],
    ['nexus-wal/verify-restore-far', 'weekly', 'verifyRestore restore'],
    ['nexus-wal/walSwitch', 'every 5m', 'walSwitch'],
    ['nexus/logical', 'daily 02:00', 'backup scheduled'],
    ['nexus/verify-read', 'daily', 'verifyRestore read'],
    ['nexus/verify-restore', 'weekly', 'verifyRestore restore'],
    ['system/set', 'Sun 04:00', 'backupSet scheduled'],
  ],
  'mnx-event-store/holdfast.development.yaml': [
    ['nexus-eventlog/logical', 'daily 02:00', 'backup scheduled'],
    ['nexus/logical', 'Sun 02:30', 'backup scheduled'],
  ],
  'mind-v5/holdfast.yaml': [
    ['everything/set', 'daily 05:00', 'backupSet scheduled'],
    ['full-dr-test/drill', 'quarterly 15 06:00', 'drill'],
    ['monthly-restore/drill', 'monthly 2 06:00', 'drill'],
    ['graph/scheduled', 'hourly', 'backup scheduled'],
    ['postgres/full', 'daily 02:00', 'backup full'],
    ['postgres-yearly/logical', 'monthly 1 03:00', 'backup scheduled'],
    ['postgres-yearly/verify-restore', 'monthly', 'verifyRestore restore'],
    ['secrets/scheduled', 'daily', 'backup scheduled'],
    ['streams/scheduled', 'hourly', 'backup scheduled'],
    ['vectors/scheduled', 'daily', 'backup scheduled'],
    ['workflows/scheduled', 'daily', 'backup scheduled'],
    ...['graph', 'postgres', 'secrets', 'streams', 'vectors', 'workflows'].flatMap(
      (source): [string, string, string][] => [
        [`${source}/verify-read`, 'weekly', 'verifyRestore read'],
        [`${source}/verify-restore`, 'monthly', 'verifyRestore restore'],
      ],
    ),
  ],
  'neumann/holdfast.yaml': [
    ['neumann/replicate-offsite', 'Sun 04:00', 'replicate offsite'],
    ['neumann/entries', 'every 1m', 'backupWhenDue snapshot'],
    ['neumann/full', 'daily 02:00', 'backup full'],
    ['neumann/retention', 'daily 03:00', 'retention'],
    ['neumann/verify-restore', 'weekly', 'verifyRestore restore'],
  ],
  'resonant-genesis/holdfast.yaml': [
    ['configuration-git/scheduled', 'daily 04:00', 'backup scheduled'],
    ['configuration-secrets/scheduled', 'daily 04:00', 'backup scheduled'],
    ['configuration/scheduled', 'daily 04:00', 'backup scheduled'],
    ['configuration/verify-restore', 'monthly', 'verifyRestore restore'],
    ['database-dump/logical', 'Sun 02:00', 'backup scheduled'],
    ['database-dump/verify-restore', 'monthly', 'verifyRestore restore'],
    ['database/full', 'Sun 02:00', 'backup full'],
    ['database/incremental', 'Mon-Sat 02:00', 'backup incremental'],
    ['database/verify-read', 'weekly', 'verifyRestore read'],
    ['database/verify-read-dr', 'weekly', 'verifyRestore read'],
    ['database/verify-restore', 'monthly', 'verifyRestore restore'],
    ['database/verify-restore-dr', 'monthly', 'verifyRestore restore'],
    ['database/walSwitch', 'hourly', 'walSwitch'],
    ['files/incremental', 'daily 03:00', 'backup incremental'],
    ['files/verify-restore', 'monthly', 'verifyRestore restore'],
    ['logs/scheduled', 'daily 01:00', 'backup scheduled'],
    ['region/readiness', 'every 30m', 'evaluateReadiness'],
    ['secrets/scheduled', 'daily 04:00', 'backup scheduled'],
    ['secrets/verify-restore', 'monthly', 'verifyRestore restore'],
    ['site/set', 'daily 05:00', 'backupSet scheduled'],
    ['restore-database/drill', 'monthly 2 06:00', 'drill'],
    ['restore-files/drill', 'monthly 2 08:00', 'drill'],
    ['restore-without-east/drill', 'monthly 3 06:00', 'drill'],
    ['tabletop/drill', 'quarterly 10 15:00', 'drill'],
    ['failover-test/drill', 'Mar,Sep 15 15:00', 'drill'],
    ['full-dr-drill/drill', 'Jun 15 15:00', 'drill'],
  ],
  'resonant-genesis/holdfast.managed.yaml': [
    ['database/logical', 'every 10m', 'backup scheduled'],
    ['database/verify', 'daily 03:30', 'verifyRestore full'],
    ['database/warm-standby', 'daily 05:00', 'updateWarmStandby'],
    ['promotion/drill', 'monthly 3 06:00', 'drill'],
  ],
  'meridian/holdfast.yaml': [
    ['meridian/incremental', 'every 6h', 'backup incremental'],
    ['meridian/scheduled', 'daily 02:00', 'backup scheduled'],
  ],
}

/** Columns: file, source, backup kind (empty for the general rules), retention rules that the plan states. */
const RETENTION: [string, string, string, object][] = [
  ['mnx-event-store/holdfast.yaml', 'nexus', 'scheduled', { keepWithin: '30d', weekly: 52 }],
  ['mnx-event-store/holdfast.yaml', 'nexus-wal', 'full', { keepWithin: '30d', weekly: 52 }],
  ['mnx-event-store/holdfast.yaml', 'configuration', '', { keepWithin: '30d', weekly: 52 }],
  ['mnx-event-store/holdfast.development.yaml', 'nexus-eventlog', 'scheduled', { keepWithin: '7d' }],
  ['mnx-event-store/holdfast.development.yaml', 'nexus', 'scheduled', { keepWithin: '7d' }],
  ['mind-v5/holdfast.yaml', 'postgres', 'full', { keepWithin: '30d' }],
  ['mind-v5/holdfast.yaml', 'postgres-yearly', 'scheduled', { keepLast: 1, yearly: 7 }],
  ['mind-v5/holdfast.yaml', 'graph', 'scheduled', { keepWithin: '7d' }],
  ['mind-v5/holdfast.yaml', 'vectors', 'scheduled', { keepWithin: '7d' }],
  ['mind-v5/holdfast.yaml', 'streams', 'scheduled', { keepWithin: '3d' }],
  ['mind-v5/holdfast.yaml', 'workflows', 'scheduled', { keepWithin: '30d' }],
  ['mind-v5/holdfast.yaml', 'secrets', 'scheduled', { keepWithin: '90d' }],
  ['neumann/holdfast.yaml', 'neumann', 'snapshot', { keepWithin: '7d' }],
  ['neumann/holdfast.yaml', 'neumann', 'full', { keepWithin: '30d' }],
  ['resonant-genesis/holdfast.yaml', 'database', 'full', { keepWithin: '90d' }],
  ['resonant-genesis/holdfast.yaml', 'database', 'incremental', { keepWithin: '30d' }],
  ['resonant-genesis/holdfast.yaml', 'database-dump', 'scheduled', { keepWithin: '90d' }],
  ['resonant-genesis/holdfast.yaml', 'files', 'incremental', { keepWithin: '30d' }],
  ['resonant-genesis/holdfast.yaml', 'configuration', 'scheduled', { keepWithin: '90d' }],
  ['meridian/holdfast.yaml', 'meridian', 'scheduled', { keepLast: 7 }],
  ['meridian/holdfast.yaml', 'meridian', 'incremental', { keepLast: 10 }],
]

describe('example configurations', () => {
  it('are all covered by these tests', () => {
    expect(files.sort()).toEqual(Object.keys(SCHEDULES).sort())
  })

  it.each(Object.entries(SCHEDULES))('%s defines exactly the schedules of its plan', async (file, wanted) => {
    // Every configuration has the schedules with two-part IDs, so they are not compared.
    const own = planSchedules(await load(file)).filter(({ id }) => id.split('/').length === 3)
    const planned = own.map(({ id, calendar, timezone, workflowType, input }) => {
      expect(timezone, id).toBe('UTC')
      return [
        id.replace('holdfast/', ''),
        calendar.comment,
        [workflowType, input['kind'] ?? input['depth'] ?? input['to']].filter(Boolean).join(' '),
      ]
    })
    expect(planned).toEqual(wanted.toSorted(([one], [other]) => (one < other ? -1 : 1)))
  })

  it.each(RETENTION)('%s has the retention of its plan for source %s (%s)', async (file, source, kind, rules) => {
    const { [source]: found } = (await load(file)).sources
    if (!found) throw new Error(`${file} has no source ${source}`)
    const { kinds = {}, ...general } = resolveRetentionRules(found, found.repository)
    expect(kind === '' ? general : kinds[kind as keyof typeof kinds]).toMatchObject(rules)
  })

  it('have the off-site retention of their plan', async () => {
    const { neumann } = (await load('neumann/holdfast.yaml')).sources
    expect(neumann && resolveRetentionRules(neumann, 'offsite')).toMatchObject({ keepWithin: '365d', kinds: {} })
  })

  it('have the PITR window of their plan', async () => {
    const checkBackupWindow = ({ sources }: Config, name: string) =>
      (sources[name] as { pitrWindow?: string }).pitrWindow
    expect(checkBackupWindow(await load('resonant-genesis/holdfast.yaml'), 'database')).toBe('7d')
    expect(checkBackupWindow(await load('mind-v5/holdfast.yaml'), 'postgres')).toBe('30d')
  })

  it.each(files)('%s starts with a comment, and contains secrets only as references', (file) => {
    const text = readFileSync(new URL(file, FOLDER), 'utf8')
    expect(text).toMatch(/^# \w/)
    for (const { path, value } of secretsOf(parse(text))) expect(value, path).toMatch(/^\$\{(env|file):[^}]+\}$/)
  })

  it('are each mentioned on the page of their plan', () => {
    for (const file of files)
      expect(
        readFileSync(new URL(`../../../examples/${file.split('/')[0]}/README.md`, import.meta.url), 'utf8'),
      ).toContain(`examples/${file}`)
  })
})

const SECRET = /^(connection|token|restoredToken|unsealKeys|password|replicationPassword|apiKey|credentials|ES_AUTH)$/

function* secretsOf(value: unknown, path: string[] = [], within = false): Generator<{ path: string; value: string }> {
  if (typeof value === 'string' && within) yield { path: path.join('.'), value }
  if (typeof value !== 'object' || value === null) return
  for (const [key, inner] of Object.entries(value)) yield* secretsOf(inner, [...path, key], within || SECRET.test(key))
}
