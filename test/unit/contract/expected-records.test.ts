import { expect, it } from 'vitest'
import { applyChange } from '../../../src/contract/expected-records.ts'

it('compares the heads of an audit chain by number, also with a stored head that has no padding', () => {
  const records = { host: '9 ninth' }
  applyChange(records, { host: '10 tenth' })
  applyChange(records, { host: '8 eighth' })
  expect(records).toEqual({ host: '000000000010 tenth' })
})
