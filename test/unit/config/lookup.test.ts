import { expect, it } from 'vitest'
import { parseConfig } from '../../../src/config/load.ts'
import { isUnscheduled } from '../../../src/config/lookup.ts'

const parse = (settings: string, sets = '{}') =>
  parseConfig(
    `repositories: { hot: { type: folder, path: /backups } }
encryption: { recipients: [age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p] }
signing: { keyId: a, publicKeys: { a: key } }
sources: { site: { driver: files, root: /srv, repository: hot, ${settings} } }
sets: ${sets}`,
    'holdfast.yaml',
  )

it.each([
  ['', true],
  ['schedules: { retention: { calendar: daily } }', true],
  ['schedules: { scheduled: { calendar: daily } }', false],
  ['freshness: 25h', false],
  ['freshness: "off"', false],
  ['objectives: { rpo: 1h }', false],
])('a source with the settings "%s" lacks a schedule: %s', (settings, expected) => {
  expect(isUnscheduled(parse(settings), 'site')).toBe(expected)
})

it('counts a set only if it has a schedule', () => {
  const sets = ['{ all: { sources: [site] } }', '{ all: { sources: [site], schedule: { calendar: daily } } }']
  expect(sets.map((text) => isUnscheduled(parse('', text), 'site'))).toEqual([true, false])
})
