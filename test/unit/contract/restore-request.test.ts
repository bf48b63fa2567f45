import { expect, it } from 'vitest'
import { formatRestoreCommand } from '../../../src/contract/restore-request.ts'
import { validateWorkflowInput } from '../../../src/temporal/runs/control.ts'

const request = { source: 'orders', recoveryPoint: 'latest', requestedBy: 'ana' }

it.each([
  ['restore', { confirm: 'abc' }, 'confirm needs inPlace or server'],
  ['restore', { inPlace: true, tables: ['t'] }, 'inPlace cannot be combined with tables'],
  ['restore', { inPlace: true, target: { lsn: '0/1' } }, 'target.lsn cannot be combined with inPlace'],
  ['pointInTimeRecovery', { target: { endOfLog: true }, inPlace: true }, 'Otherwise start restore'],
  ['pointInTimeRecovery', { target: { endOfLog: true }, createRoles: true }, 'createRoles needs server'],
] as const)('%s refuses %j instead of ignoring a field', (type, fields, message) => {
  expect(() => validateWorkflowInput(type, { ...request, ...fields })).toThrow(message)
})

it('suggests a command that keeps the options and the reason of the request', () => {
  expect(
    formatRestoreCommand({ ...request, inPlace: true, target: { sequence: 0 }, roles: { a: 'b' }, reason: 'INC 42' }),
  ).toBe("holdfast restore orders latest --in-place --role a=b --target sequence=0 --reason 'INC 42'")
})
