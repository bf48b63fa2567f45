import { afterEach, expect, test, vi } from 'vitest'
import { WORKFLOWS } from '../../../../src/contract/inputs.ts'
import { formatLocalTime } from '../../../../src/core/format.ts'
import { parseTime } from '../../../../src/core/time/parse-time.ts'

const NOW = Date.parse('2027-01-04T09:00:00Z')
afterEach(() => vi.unstubAllEnvs())

test.each([
  ['2027-01-03T06:27:53.123456+01:00', '2027-01-03T06:27:53.123456+01:00'],
  ['2027-01-03T06:27:53Z', '2027-01-03T06:27:53Z'],
  ['2027-01-03 06:27:53 UTC', '2027-01-03T06:27:53Z'],
  [' 2027-01-03 06:27:53.123456+00 ', '2027-01-03T06:27:53.123456+00:00'],
  ['2027-01-03 06:27:53+05:30', '2027-01-03T06:27:53+05:30'],
  ['2027-01-03 06:27:53.120 +0545', '2027-01-03T06:27:53.120+05:45'],
  ['2027-01-03 06:27:53.120 -03', '2027-01-03T06:27:53.120-03:00'],
  ['2026-07-03 06:27:53.120 CEST', '2026-07-03T06:27:53.120+02:00'],
  ['Sun Jan 03 06:27:53.12 2027 EST', '2027-01-03T06:27:53.12-05:00'],
  ['Sun 03 Jan 06:27:53 2027 UTC', '2027-01-03T06:27:53Z'],
  ['Sun 03 Jan 2027 12:27:53 AM UTC', '2027-01-03T00:27:53Z'],
  ['03.01.2027 06:27:53 CET', '2027-01-03T06:27:53+01:00'],
  ['12/17/2026 06:27:53 UTC', '2026-12-17T06:27:53Z'],
  ['17/12/2026 06:27:53 UTC', '2026-12-17T06:27:53Z'],
  ['1798957673.123', '2027-01-03T06:27:53.123Z'],
  ['3 Jan, 06:23 UTC', '2027-01-03T06:23:00Z'],
  ['22 Dec, 23:41:05 GMT+5:30', '2026-12-22T23:41:05+05:30'],
  ['3 Sept 2026, 06:23:00 BST', '2026-09-03T06:23:00+01:00'],
  ['2027-01-10 09:00 (America/St_Johns)', '2027-01-10T09:00:00-03:30'],
  ['2026-07-10 09:00 Europe/Berlin', '2026-07-10T09:00:00+02:00'],
  ['1 hour 30 minutes ago', '2027-01-04T07:30:00.000Z'],
])('accepts %s', (text, time) => expect(parseTime(text, NOW)).toEqual({ time }))

test.each([
  ['2027-01-03 06:27:53', 'in which time zone is 2027-01-03 06:27:53?'],
  ['2027-01-03T06:27', 'in which time zone'],
  ['2027-01-03 06:27:53 IST', '2027-01-03T06:27:53+05:30'],
  ['2027-01-03 06:27:53 CST', '2027-01-03T06:27:53+08:00'],
  ['2027-01-03 06:27:53 XYZ', 'which offset does XYZ mean here?'],
  ['2026-10-25 02:30 Europe/Berlin', '2026-10-25T02:30:00+02:00 and 2026-10-25T02:30:00+01:00'],
  ['2026-03-29 02:30 Europe/Berlin', 'which offset does Europe/Berlin mean here?'],
  ['01/03/2027 06:27:53 UTC', 'Write 2027-03-01 or 2027-01-03'],
  ['2027-02-30 06:27:53 UTC', 'is not a time'],
  ['2027-01-03 25:00 UTC', 'is not a time'],
  ['2027-01-03', 'is not a time'],
  ['yesterday', 'is not a time'],
  ['99999999999999 days ago', 'is not a time'],
])('does not guess what %s means', (text, question) => expect(parseTime(text, NOW).problem).toContain(question))

test("accepts Holdfast's local times in every zone, in winter and in summer", () => {
  for (const zone of Intl.supportedValuesOf('timeZone')) {
    vi.stubEnv('TZ', zone)
    for (const at of [Date.parse('2026-12-22T23:41:05Z'), Date.parse('2026-09-03T00:01:05Z')]) {
      const text = formatLocalTime(at, 'seconds')
      expect(Date.parse(parseTime(text, NOW).time ?? ''), `${text} in ${zone}`).toBe(at)
    }
  }
})

test("Holdfast's local time of a backup of any age, or of a distant drill, is parsed as the same moment", () => {
  const now = Math.floor(Date.now() / 1000) * 1000
  for (let days = -800; days <= 400; days += 1) {
    const at = now + days * 86_400_000
    const text = formatLocalTime(at, 'seconds')
    expect(Date.parse(parseTime(text, now).time ?? ''), text).toBe(at)
  }
})

test('a workflow input accepts the same times', () => {
  const { schema } = WORKFLOWS.pointInTimeRecovery
  const { target } = schema.parse({ source: 'shop', target: { time: '2027-01-03 06:27:53.123456+01' } })
  expect(target.time).toBe('2027-01-03T06:27:53.123456+01:00')
})
