import { expect, it } from 'vitest'
import { fillKnownNames, parseNameValuePairs } from '../../../src/core/shell.ts'

it.each([
  ['point show <source> <id>', { source: 'shop', id: 'x' }, 'point show shop x'],
  ['point show <source> <id>', { source: 'shop' }, 'point show shop <id>'],
  ['repository init <name> --id <id>', { source: 'shop', id: 'x' }, 'repository init <name> --id <id>'],
  ['failover <group> --reason <text>', { group: 'main' }, 'failover main --reason <text>'],
  ['backup <source>', undefined, 'backup <source>'],
])('fills only the known names into "%s" for %j', (advice, input, expected) => {
  expect(fillKnownNames(advice, input)).toBe(expected)
})

it.each(['postgres://u:hunter2@db', 'postgres://u:hunter2@db?sslmode=require'])(
  'does not quote %s, which lacks its name',
  (url) => {
    expect(() => parseNameValuePairs([url], '--to', 'a=b')).toThrow(/^The URL after --to is not name=value$/)
  },
)
