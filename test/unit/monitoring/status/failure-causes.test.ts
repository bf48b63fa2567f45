/** Tests the lookup of the causes that the page shows. */
import { expect, it } from 'vitest'
import { createCauseLookup } from '../../../../src/monitoring/status/failure-causes.ts'
import { minutesLater, runOf } from '../../../support/notifications.ts'

it('reads the cause of a failed verification again after a repository check', async () => {
  let name = 'globals'
  const listVerifications = async () => [{ ok: false, checks: [{ ok: false, name, actual: `${name} is missing` }] }]
  const services = { catalog: async () => ({ listVerifications }) }
  const addCauses = createCauseLookup({ services, config: { sources: {} } } as never)
  const readCause = async (minute: number) => {
    const sources = [{ source: 'orders', reasons: [{ code: 'verificationFailed', recoveryPoint: 'p1' }] }]
    const runs = [runOf('checkRepository', { endedAt: minutesLater(minute) })]
    return (await addCauses(sources as never, { runs, failures: [] } as never))[0]?.reasons[0]?.detail
  }

  expect(await readCause(1)).toBe('globals is missing')
  name = 'data'
  expect([await readCause(1), await readCause(2)]).toEqual(['globals is missing', 'data is missing'])
})
