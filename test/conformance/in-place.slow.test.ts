/**
 * Kills the restore in place of every driver, except those in in-place-postgres.slow.test.ts and
 * in-place-clustered.slow.test.ts.
 */
import { expect, it } from 'vitest'
import { DRIVERS } from '../../src/drivers/registry.ts'
import { describeInPlace } from './in-place.ts'
import { IN_PLACE_CASES, listCases } from './in-place-cases.ts'

it('has a case for every driver of the registry', () => {
  expect(new Set(IN_PLACE_CASES.map(({ driver }) => driver))).toEqual(new Set(Object.keys(DRIVERS)))
})

for (const testCase of listCases('other')) describeInPlace(testCase)
