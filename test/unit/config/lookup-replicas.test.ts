import { describe, expect, it } from 'vitest'
import { listReplicaTargets, listSourceRepositories, selectRepositories } from '../../../src/config/lookup.ts'
import { parseConfig } from '../../../src/config/load.ts'
import { resolveRetentionRules } from '../../../src/config/merge-retention-settings.ts'
import { parseCalendar } from '../../../src/core/time/schedule-calendar.ts'
import type { HoldfastError } from '../../../src/core/errors.ts'
import { planSchedules } from '../../../src/temporal/schedules.ts'

const config = (...lines: string[]) => `repositories:
  hot: { type: s3, bucket: backups }
  dr: { type: s3, bucket: backups-dr, region: us-west-2 }
  offsite: { type: ssh, host: vault.example.com, path: /srv/backups }
encryption: { recipients: [age1abc] }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources:
  store:
    driver: files
    root: /var/lib/store
    repository: hot
${lines.map((line) => `    ${line}`).join('\n')}
`

function sourceOf(...lines: string[]) {
  const { store } = parseConfig(config(...lines), 'holdfast.yaml').sources
  if (!store) throw new Error('it has a source')
  return store
}

function problemsOf(text: string): { line: number; path: string; message: string }[] {
  try {
    parseConfig(text, 'holdfast.yaml')
  } catch (error) {
    return (error as HoldfastError).details['problems'] as never
  }
  return []
}

describe('the replica targets of a source', () => {
  it('are empty by default', () => {
    expect(listReplicaTargets(sourceOf())).toEqual([])
    expect(listSourceRepositories(sourceOf())).toEqual(['hot'])
  })

  it('default to replication after each backup, with WAL and read verification', () => {
    expect(listReplicaTargets(sourceOf('replicas: [dr]'))).toEqual([{ to: 'dr', wal: true, verify: 'read' }])
  })

  it('can each have their own schedule, kinds and retention', () => {
    const source = sourceOf(
      'schedules: { scheduled: { calendar: "daily 02:00" } }',
      'replicas: [dr, { to: offsite, kinds: [scheduled], newest: 1, schedule: { calendar: "Sun 04:00" } }]',
      'retention: { keepWithin: 30d, repositories: { offsite: { keepLast: 1, keepWithin: 365d } } }',
    )
    expect(listReplicaTargets(source)).toEqual([
      { to: 'dr', wal: true, verify: 'read' },
      {
        to: 'offsite',
        kinds: ['scheduled'],
        newest: 1,
        schedule: { calendar: 'Sun 04:00', timezone: 'UTC' },
        wal: true,
        verify: 'read',
      },
    ])
    expect(listSourceRepositories(source)).toEqual(['hot', 'dr', 'offsite'])
    expect(resolveRetentionRules(source, 'offsite')).toMatchObject({ keepLast: 1, keepWithin: '365d' })
    expect(resolveRetentionRules(source, 'dr')).toMatchObject({ keepLast: 7, keepWithin: '30d' })
  })

  it('get a Temporal schedule only if they have a calendar', () => {
    const text = config('replicas: [dr, { to: offsite, schedule: { calendar: "Sun 04:00", timezone: Europe/Berlin } }]')
    const replicas = planSchedules(parseConfig(text, 'holdfast.yaml')).filter(
      ({ workflowType }) => workflowType === 'replicate',
    )
    expect(replicas).toMatchObject([
      {
        id: 'holdfast/store/replicate-offsite',
        input: { source: 'store', to: 'offsite' },
        timezone: 'Europe/Berlin',
        calendar: parseCalendar('Sun 04:00'),
      },
    ])
  })

  it('must be existing, distinct repositories other than the source repository', () => {
    expect(problemsOf(config('replicas: [rd, hot, dr, { to: dr }]'))).toMatchObject([
      { path: 'sources.store.replicas[0]', message: expect.stringContaining('dr') },
      { path: 'sources.store.replicas[1]', message: expect.stringContaining('repository of the source itself') },
      { path: 'sources.store.replicas[3]', message: expect.stringContaining('twice') },
    ])
  })

  it('must have a valid calendar and time zone', () => {
    const problems = problemsOf(
      config('replicas: [{ to: dr, schedule: { calendar: "someday", timezone: "Moon/Sea" } }]'),
    )
    expect(problems.map(({ path }) => path)).toEqual([
      'sources.store.replicas[0].schedule.calendar',
      'sources.store.replicas[0].schedule.timezone',
    ])
  })

  it('are refused for pgBackRest sources, with a hint to use repo2-path', () => {
    const physical = config(
      'host: db1',
      'stanza: orders',
      'connection: host=db1',
      'pgbackrestConfig: /etc/pgbackrest.conf',
      'replicas: [dr]',
    )
      .replace('driver: files', 'driver: postgres-physical')
      .replace('    root: /var/lib/store\n', '')
    expect(problemsOf(physical)).toMatchObject([
      { path: 'sources.store.replicas[0]', message: expect.stringContaining('pgbackrestConfig') },
    ])
  })

  it('are the only other repositories that a command can select', () => {
    const source = sourceOf('replicas: [dr]')
    expect(selectRepositories(source, 'store')).toEqual(['hot', 'dr'])
    expect(selectRepositories(source, 'store', 'dr')).toEqual(['dr'])
    expect(() => selectRepositories(source, 'store', 'offsite')).toThrow(
      /no recovery points in a repository "offsite"; it has them in hot, dr/,
    )
  })
})
