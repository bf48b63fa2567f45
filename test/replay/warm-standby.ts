/** The replay scenarios of a warm standby. */
import { POINT, sourceFakes } from '../support/workflows/source.ts'
import type { Scenario } from '../support/workflows/stage.ts'

const source = 'orders'
const state = {
  source,
  server: 'dr',
  database: 'shop',
  recoveryPoint: POINT,
  dataTime: '2026-01-15T12:00:00Z',
  notes: [],
  warnings: [],
}

const fakes = sourceFakes({
  resolveWarmStandby: async () => ({ server: 'dr', objectives: {}, steps: [] }),
  updateWarmStandby: async () => ({ ...state, method: 'difference' }),
  previewPromotion: async () => ({
    preview: { action: 'Promote the warm standby', loss: ['All later writes.'], fingerprint: `${source}/${POINT}` },
    target: { source, id: POINT, isNamed: false },
    warnings: [],
    sourceNote: 'The source does not answer.',
  }),
  preparePromotion: async () => ({ ...state, oid: '16400', pendingKeys: [] }),
  openPromotion: async () => ({ ...state, isPromoted: true }),
  cleanUpPromotion: async () => [],
  recordStandbyPromotion: async () => [],
  endPromotion: async () => {},
})

export const warmStandbys = (): Scenario[] => [
  { name: 'updateWarmStandby', type: 'updateWarmStandby', input: { source }, fakes },
  {
    name: 'promoteWarmStandby',
    type: 'promoteWarmStandby',
    input: { source, confirm: source, requestedBy: 'ana' },
    fakes,
  },
]
