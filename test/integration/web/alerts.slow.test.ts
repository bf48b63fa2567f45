import { readFileSync } from 'node:fs'
import { expect, it } from 'vitest'
import { parse } from 'yaml'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { run } from '../../../src/util/process/run.ts'

const promtool = lookUpProgram('promtool')
const read = (name: string) => parse(readFileSync(`docs/prometheus/${name}`, 'utf8'))

it.skipIf(!promtool)(
  'the alert rules pass their promtool tests (requires promtool from the prometheus package)',
  async () => {
    const { stdout } = await run({
      program: promtool ?? '',
      args: ['test', 'rules', 'docs/prometheus/holdfast.rules.test.yaml'],
    })
    expect(stdout).toContain('SUCCESS')
  },
)

it('every alert has a firing and a non-firing test case', () => {
  const { groups } = read('holdfast.rules.yaml') as { groups: { rules: { alert: string }[] }[] }
  const { tests } = read('holdfast.rules.test.yaml') as {
    tests: { alert_rule_test: { alertname: string; exp_alerts?: unknown[] }[] }[]
  }
  const cases = tests.flatMap((one) => one.alert_rule_test)
  const alerts = [...new Set(groups.flatMap(({ rules }) => rules.map(({ alert }) => alert)))].sort()
  const having = (fires: boolean) =>
    [
      ...new Set(
        cases.filter(({ exp_alerts = [] }) => exp_alerts.length > 0 === fires).map(({ alertname }) => alertname),
      ),
    ].sort()
  expect(having(true)).toEqual(alerts)
  expect(having(false)).toEqual(alerts)
})
