import { describe, expect, it } from 'vitest'
import { parseConfig } from '../../../src/config/load.ts'
import { resolveRetentionRules, listDefaultRetentionRules } from '../../../src/config/merge-retention-settings.ts'
import type { HoldfastError } from '../../../src/core/errors.ts'

const config = (...lines: string[]) => `repositories:
  hot: { type: folder, path: /srv/hot }
  dr: { type: folder, path: /srv/dr }
encryption: { recipients: [age1abc] }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources:
  orders:
    driver: postgres-physical
    connection: host=db1
    repository: hot
    host: db1
    stanza: orders
    pgbackrestConfig: /etc/pgbackrest.conf
${lines.map((line) => `    ${line}`).join('\n')}
`

function rulesOf(repository: string, ...lines: string[]) {
  const { orders } = parseConfig(config(...lines), 'holdfast.yaml').sources
  return orders && resolveRetentionRules(orders, repository)
}

function problemsOf(...lines: string[]): { line: number; path: string; message: string }[] {
  try {
    parseConfig(config(...lines), 'holdfast.yaml')
  } catch (error) {
    return (error as HoldfastError).details.problems as never
  }
  return []
}

describe('retention rules', () => {
  it('default to seven recovery points of any kind and a PITR window of seven days', () => {
    expect(rulesOf('hot')).toEqual({
      keepLast: 7,
      byDefault: true,
      hourly: 0,
      daily: 0,
      weekly: 0,
      monthly: 0,
      yearly: 0,
      kinds: {},
      pitrWindow: '7d',
    })
  })

  it('for a kind can be set under retention or on its schedule', () => {
    const schedules =
      'schedules: { full: { calendar: "Sun 02:00", keepWithin: 90d, yearly: 7 }, incremental: { calendar: hourly } }'
    const rules = rulesOf('hot', schedules, 'retention: { keepLast: 3, kinds: { incremental: { keepLast: 10 } } }')
    expect(rules).toMatchObject({
      keepLast: 3,
      kinds: { full: { keepWithin: '90d', yearly: 7 }, incremental: { keepLast: 10 } },
    })
  })

  it('use the default keepLast if it is not set, and report that with byDefault', () => {
    expect(rulesOf('hot', 'retention: { weekly: 4 }')).toMatchObject({ keepLast: 7, weekly: 4, byDefault: true })
    expect(rulesOf('hot', 'retention: { keepLast: 7 }')).not.toHaveProperty('byDefault')
    const there = rulesOf('dr', 'retention: { keepLast: 3, repositories: { dr: { yearly: 7 } } }')
    expect(there).toMatchObject({ keepLast: 7, yearly: 7, byDefault: true })
  })

  it('that apply by default are listed per source, including driver defaults', () => {
    const more = [
      '  store: { driver: rocksdb, host: db1, path: /srv/store, repository: hot }',
      '  other: { driver: rocksdb, host: db1, path: /srv/other, repository: hot, retention: { keepLast: 3, kinds: { scheduled: { keepLast: 7 } } } }',
    ]
    const text = `${config('retention: { keepLast: 1 }')}${more.join('\n')}\n`
    expect(listDefaultRetentionRules(parseConfig(text, 'holdfast.yaml'))).toEqual({
      store: [
        'retention.keepLast: 7',
        'retention.kinds.scheduled.keepLast: 7',
        'retention.kinds.incremental.keepLast: 10',
      ],
    })
    expect(listDefaultRetentionRules(parseConfig(config(), 'holdfast.yaml'))).toEqual({
      orders: ['retention.keepLast: 7'],
    })
  })

  it('for a repository replace all other rules there', () => {
    const lines = [
      'schedules: { full: { calendar: "Sun 02:00", keepWithin: 90d } }',
      'retention: { keepWithin: 30d, repositories: { dr: { keepLast: 1, weekly: 52, kinds: { manual: { keepLast: 2 } } } } }',
    ]
    expect(rulesOf('hot', ...lines)).toMatchObject({
      keepLast: 7,
      keepWithin: '30d',
      kinds: { full: { keepWithin: '90d' } },
    })
    const dr = rulesOf('dr', ...lines)
    expect(dr).toMatchObject({ keepLast: 1, weekly: 52, pitrWindow: '7d', kinds: { manual: { keepLast: 2 } } })
    expect(dr).not.toHaveProperty('keepWithin')
    expect(dr?.kinds).not.toHaveProperty('full')
  })

  it('are refused if a kind is configured twice, and the error names both keys', () => {
    const problems = problemsOf(
      'schedules: { full: { calendar: weekly, yearly: 7 } }',
      'retention: { kinds: { full: { keepLast: 2 } } }',
    )
    expect(problems).toEqual([
      {
        line: 14,
        path: 'sources.orders.schedules.full.yearly',
        message: 'sources.orders.retention.kinds.full has rules for the same backups: keep only one of the two',
      },
    ])
  })

  it.each([
    [
      'schedules: { verify: { calendar: weekly, keepWithin: 7d } }',
      'schedules.verify.keepWithin',
      /^this schedule does not create backups$/,
    ],
    [
      'schedules: { walSwitch: { calendar: hourly, keepWithin: 7d } }',
      'schedules.walSwitch.keepWithin',
      /how long WAL is kept, set pitrWindow/,
    ],
    [
      'retention: { kinds: { full: {} } }',
      'retention.kinds.full',
      /keeps no recovery point: set at least one of keepLast/,
    ],
    [
      'retention: { kinds: { pre_restore: { keepLast: 1 } } }',
      'retention.kinds.pre_restore',
      /unknown key; .*post_restore/,
    ],
    [
      'retention: { repositories: { dt: { keepLast: 1 } } }',
      'retention.repositories.dt',
      /no repository "dt"; choose from hot, dr/,
    ],
    [
      'schedules: { full: { calendar: weekly, keepWithin: { yearly: 7 } } }',
      'schedules.full.keepWithin',
      /must be a string|duration/,
    ],
  ])('%s is refused', (line, path, message) => {
    expect(problemsOf(line)).toEqual([
      { line: 14, path: `sources.orders.${path}`, message: expect.stringMatching(message) },
    ])
  })
})

describe('the engine of a physical source', () => {
  it('is one of two names', () => {
    expect(problemsOf('engine: barman')).toMatchObject([{ message: 'must be one of pgbackrest, basebackup' }])
  })

  it('decides which keys are known', () => {
    expect(problemsOf('startFast: true')).toMatchObject([{ message: expect.not.stringContaining('startFast') }])
    expect(problemsOf('engine: basebackup').map(({ message }) => message)).toContainEqual(
      expect.stringMatching(/valid keys: .*startFast/),
    )
  })
})
