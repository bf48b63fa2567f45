import { expect, it } from 'vitest'
import { fillKnownNames } from '../../../src/core/shell.ts'

it.each([
  ['point show <source> <id>', { source: 'shop', id: 'x' }, 'point show shop x'],
  ['point show <source> <id>', { source: 'shop' }, 'point show shop <id>'],
  ['repository init <name> --id <id>', { source: 'shop', id: 'x' }, 'repository init <name> --id <id>'],
  ['failover <group> --reason <text>', { group: 'main' }, 'failover main --reason <text>'],
  ['backup <source>', undefined, 'backup <source>'],
])('fills only the known names into "%s" for %j', (advice, input, expected) => {
  expect(fillKnownNames(advice, input)).toBe(expected)
})
