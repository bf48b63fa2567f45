import { expect, it } from 'vitest'
import { limitDriverChecks } from '../../../../scripts/lint/driver-checks.ts'

const lint = (code: string, limit = 0, file = 'src/web/a.ts') => limitDriverChecks(new Map([[file, code]]), limit)

it.each([
  "source.driver === 'redis'",
  "'files' !== source?.driver",
  'driver === LOGICAL',
  "source.driver.startsWith('postgres')",
  "['redis', 'nats'].includes(source.driver)",
  "switch (source.driver) { case 'redis': }",
  'isDump(source)',
  'sources.filter(isCluster)',
  "getFormat(source) === 'dump'",
])('counts %s, except in a driver', (code) => {
  expect(lint(code)).toEqual([expect.stringMatching(/^1 .* src\/web\/a\.ts$/)])
  expect(lint(code, 1)).toEqual([])
  expect(lint(code, 0, 'src/drivers/redis/a.ts')).toEqual([])
})

it.each(['a.driver === b.driver', "step.type === 'redis'", 'getTraits(source).nodes', '// isDump(source)'])(
  'does not count %s',
  (code) => {
    expect(lint(code)).toEqual([])
  },
)

it('asks for a lower limit after a check was removed', () => {
  expect(lint('isDump(source)', 2)).toEqual([expect.stringContaining('lower MAX_DRIVER_CHECKS to 1')])
})
