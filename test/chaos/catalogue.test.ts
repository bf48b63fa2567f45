import { expect, test } from 'vitest'
import { SCENARIOS, EXEMPT_WORKFLOWS } from '../support/crash/catalogue.ts'
import * as workflows from '../../workflows/index.ts'

test('every workflow has a crash scenario or a documented exemption', () => {
  const played = SCENARIOS.map(([, name]) => name.split(' ')[0])
  // The default export handles unknown workflow types and ends in its first workflow task.
  const types = Object.keys(workflows).filter((type) => type !== 'default')
  expect([...new Set([...played, ...Object.keys(EXEMPT_WORKFLOWS)])].sort()).toEqual(types.sort())
})
