import { expect, it } from 'vitest'
import { applyRestoreScope } from '../../../../src/web/pages/restore.ts'
import { requireRoleForInput } from '../../../../src/web/roles.ts'

const REQUEST = { source: 'orders', server: 'staging', into: 'orders_copy' }
const startAsOperator = (more: object) => () =>
  requireRoleForInput({ name: 'ana', role: 'operator', by: 'token' }, 'restore', { ...REQUEST, ...more })

it('lets an operator restore to a server', () => {
  expect(startAsOperator({})).not.toThrow()
})

it.each([
  { roles: { app: 'postgres' } },
  { createRoles: true },
  { acceptDifferences: ['public.docs'] },
  { safetyBackup: false },
])('needs the role admin for %j', (more) => {
  expect(startAsOperator(more)).toThrow('the role admin is required')
})

it('sends the server and the database only if that choice of the form is selected', () => {
  expect(applyRestoreScope({ ...REQUEST, scope: 'server', credentials: 'unused' })).toEqual(REQUEST)
  for (const scope of ['new-instance', 'in-place'])
    expect(applyRestoreScope({ ...REQUEST, scope })).not.toHaveProperty('server')
})
