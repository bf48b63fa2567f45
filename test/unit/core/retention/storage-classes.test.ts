import { describe, expect, it } from 'vitest'
import { selectPointsToReplicate } from '../../../../src/core/retention/replication-policy.ts'
import type { PointSummary } from '../../../../src/core/records/schemas.ts'
import { findArchiveClass, planTransitions, type Transition } from '../../../../src/core/retention/storage-classes.ts'
import { NONE, NOW, point, verified } from '../../../support/retention.ts'

const WEEKLY: Transition[] = [
  { after: '30d', storageClass: 'STANDARD_IA' },
  { after: '90d', storageClass: 'GLACIER' },
]
const plan = (points: PointSummary[], rules = WEEKLY, healthy = true) =>
  planTransitions(points, rules, NOW, { healthy })
const movesOf = (...args: Parameters<typeof plan>) =>
  plan(...args).transitions.map(({ id, storageClass }) => [id, storageClass])

describe('storage class transitions', () => {
  it('move a recovery point by age, unless all its objects are already in the target class', () => {
    const [old, middle, young] = [point(100), point(40), point(1)]
    expect(movesOf([old, middle, young])).toEqual([
      [middle.id, 'STANDARD_IA'],
      [old.id, 'GLACIER'],
    ])
    const there = { ...old, storageClasses: ['GLACIER'] }
    expect(movesOf([there, { ...middle, storageClasses: ['STANDARD_IA'] }, young])).toEqual([])
    const half = { ...old, storageClasses: ['GLACIER', 'STANDARD_IA'] }
    expect(movesOf([half, young])).toEqual([[old.id, 'GLACIER']])
  })

  it('move only the backup kinds that a rule names, and nothing if there are no rules', () => {
    const [full, other, young] = [point(100, { kind: 'full' }), point(101), point(1)]
    const newer = point(2, { kind: 'full' })
    expect(movesOf([full, newer, other, young], [{ after: '90d', storageClass: 'GLACIER', kinds: ['full'] }])).toEqual([
      [full.id, 'GLACIER'],
    ])
    expect(plan([full, other, young], [])).toEqual({ transitions: [], skippedTransitions: [] })
  })

  it('do not move a recovery point between archive classes, which would require retrieval', () => {
    const rules: Transition[] = [{ after: '90d', storageClass: 'DEEP_ARCHIVE' }]
    expect(movesOf([point(100, { storageClasses: ['GLACIER'] }), point(1)], rules)).toEqual([])
  })
})

describe('transitions to an archive class', () => {
  it('skip the newest recovery point of each kind and the last verified one', () => {
    const [good, newest, manual] = [point(120, verified), point(95), point(200, { kind: 'manual' })]
    expect(plan([good, newest, manual, point(300)])).toEqual({
      transitions: [{ id: point(300).id, storageClass: 'GLACIER' }],
      skippedTransitions: [
        { id: newest.id, reason: 'it is the newest of kind scheduled' },
        { id: good.id, reason: 'it is the newest verified recovery point' },
        { id: manual.id, reason: 'it is the newest of kind manual' },
      ],
    })
  })

  it('skip the parent of an unarchived recovery point, unless the class has instant retrieval', () => {
    const base = point(200)
    const young = point(1, { parents: [base.id] })
    expect(plan([base, young])).toEqual({
      transitions: [],
      skippedTransitions: [{ id: base.id, reason: `${young.id} needs it` }],
    })
    expect(movesOf([base, young], [{ after: '90d', storageClass: 'GLACIER_IR' }])).toEqual([[base.id, 'GLACIER_IR']])
    const old = point(150, { parents: [base.id] })
    expect(movesOf([base, old, point(1)])).toEqual([
      [old.id, 'GLACIER'],
      [base.id, 'GLACIER'],
    ])
  })

  it('skip all recovery points of a source with a failed verification', () => {
    const old = point(100)
    expect(plan([old, point(1)], WEEKLY, false)).toEqual({
      transitions: [],
      skippedTransitions: [{ id: old.id, reason: 'a verification of the source failed' }],
    })
  })
})

describe('a recovery point', () => {
  it('needs retrieval if its own artifacts or those of a parent are in an archive class', () => {
    const base = point(200, { storageClasses: ['GLACIER', 'STANDARD'] })
    const next = point(150, { parents: [base.id] })
    const infrequent = point(40, { storageClasses: ['STANDARD_IA'] })
    expect([base, next, infrequent].map((one) => findArchiveClass(one, [base, next, infrequent]))).toEqual([
      'GLACIER',
      'GLACIER',
      undefined,
    ])
  })

  it('in an archive class is skipped by replication, with a reason, until it is retrieved', () => {
    const [cold, warm] = [point(100, { storageClasses: ['DEEP_ARCHIVE'] }), point(1)]
    const { points, skipped } = selectPointsToReplicate(
      [cold, warm],
      [],
      { rules: { ...NONE, keepWithin: '365d' }, maxPoints: 9 },
      NOW,
    )
    expect(points).toEqual([{ id: warm.id }])
    expect(skipped).toEqual([
      {
        id: cold.id,
        reason: expect.stringContaining('it is in DEEP_ARCHIVE. To retrieve it: holdfast point replicate --retrieve'),
      },
    ])
    const asked = selectPointsToReplicate(
      [cold, warm],
      [],
      { rules: { ...NONE, keepWithin: '365d' }, maxPoints: 9, retrieved: new Set([cold.id]) },
      NOW,
    )
    expect(asked).toMatchObject({ points: [{ id: warm.id }, { id: cold.id }], skipped: [] })
  })
})
