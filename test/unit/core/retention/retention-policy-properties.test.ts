import fc from 'fast-check'
import { describe, expect, it } from 'vitest'
import { POINT_KINDS } from '../../../../src/core/points/ids.ts'
import type { PointSummary } from '../../../../src/core/records/schemas.ts'
import { planRetention, type RetentionRules } from '../../../../src/core/retention/retention-policy.ts'
import { anyRules, histories, SOURCES, withMore } from '../../../support/histories.ts'
import { NOW, point, verified } from '../../../support/retention.ts'

const always = (promise: (points: PointSummary[], rules: RetentionRules) => void) =>
  fc.assert(fc.property(histories, anyRules, promise), { numRuns: 400 })
const ids = (points: readonly { id: string }[]) => points.map(({ id }) => id)
const planned = (points: PointSummary[], rules: RetentionRules, healthy = true) =>
  planRetention(points, rules, NOW, { healthy })

/**
 * Returns the kept recovery points of kinds other than full, with their reasons. Omits "needed by" reasons, which
 * depend on the full backups that are kept.
 */
const byThemselves = (points: PointSummary[], rules: RetentionRules) => {
  const full = new Set(ids(points.filter(({ kind }) => kind === 'full')))
  return planned(points, rules)
    .keep.map((one) => ({ ...one, reasons: one.reasons.filter((reason) => !reason.startsWith('needed by ')) }))
    .filter(({ id, reasons }) => !full.has(id) && reasons.length > 0)
}

describe('for any history and rules, retention', () => {
  it('decides on each recovery point exactly once', () =>
    always((points, rules) => {
      const { keep, delete: gone } = planned(points, rules)
      expect([...keep, ...gone].map(({ id }) => id).sort()).toEqual(ids(points).sort())
      expect(keep.every(({ reasons }) => reasons.length > 0)).toBe(true)
    }))

  it('never deletes the last verified recovery point of a source', () =>
    always((points, rules) => {
      const gone = new Set(planned(points, rules).delete.map(({ id }) => id))
      for (const source of SOURCES) {
        const good = points.filter((one) => one.source === source && one.verified)
        if (good.length > 0) expect(good.some(({ id }) => !gone.has(id))).toBe(true)
        const newest = good
          .filter(({ kind }) => !['pre_restore', 'recovered'].includes(kind))
          .sort((a, b) => (a.createdAt < b.createdAt ? 1 : -1))[0]
        if (newest && good.filter(({ createdAt }) => createdAt === newest.createdAt).length === 1)
          expect(gone.has(newest.id)).toBe(false)
      }
    }))

  it('keeps the parents of kept recovery points, and deletes children before their parents', () =>
    always((points, rules) => {
      const gone = planned(points, rules).delete.map(({ id }) => id)
      for (const one of points)
        for (const parent of one.parents) {
          if (!gone.includes(one.id)) expect(gone).not.toContain(parent)
          else if (gone.includes(parent)) expect(gone.indexOf(one.id)).toBeLessThan(gone.indexOf(parent))
        }
    }))

  it('never deletes a held recovery point', () =>
    always((points, rules) => {
      const gone = planned(points, rules).delete.map(({ id }) => id)
      for (const one of points) if (one.held) expect(gone).not.toContain(one.id)
    }))

  it('keeps keepLast verified recovery points for each kind with its own rules, and for the rest together', () =>
    always((points, rules) => {
      const gone = new Set(ids(planned(points, rules).delete))
      const own = Object.entries(rules.kinds ?? {})
      const groups = [
        ...own.map(([name, { keepLast = 0 }]) => ({ keepLast, has: (kind: string) => kind === name })),
        {
          keepLast: rules.keepLast ?? 0,
          has: (kind: string) => !['pre_restore', 'recovered'].includes(kind) && !own.some(([name]) => name === kind),
        },
      ]
      for (const source of SOURCES)
        for (const { keepLast, has } of groups) {
          const good = points.filter((one) => one.source === source && one.verified && has(one.kind))
          expect(good.filter(({ id }) => !gone.has(id)).length).toBeGreaterThanOrEqual(Math.min(keepLast, good.length))
        }
    }))

  it('never keeps fewer recovery points if rules are added or extended', () =>
    fc.assert(
      fc.property(histories, anyRules, anyRules, (points, rules, more) => {
        const kept = ids(planned(points, rules).keep)
        expect(ids(planned(points, withMore(rules, more)).keep)).toEqual(expect.arrayContaining(kept))
      }),
      { numRuns: 400 },
    ))

  it('does not apply the rules of one backup kind to another', () =>
    fc.assert(
      fc.property(histories, anyRules, anyRules, (points, rules, other) => {
        const differing = { ...rules, kinds: { ...rules.kinds, full: other.kinds?.full ?? other } }
        const asked = { ...rules, kinds: { ...rules.kinds, full: {} } }
        expect(byThemselves(points, differing)).toEqual(byThemselves(points, asked))
      }),
      { numRuns: 400 },
    ))

  it('keeps a base backup for the start of the PITR window', () =>
    always((points, rules) => {
      const { pitrWindow } = rules
      if (pitrWindow === undefined) return
      const begins = NOW.getTime() - Number.parseInt(pitrWindow, 10) * 86_400_000
      const kept = new Set(ids(planned(points, rules).keep))
      for (const source of SOURCES) {
        const own = points.filter((one) => one.source === source && !['pre_restore', 'recovered'].includes(one.kind))
        const older = own.filter(({ completedAt }) => Date.parse(completedAt) <= begins)
        const sound = older.filter(({ verification }) => verification?.ok !== false)
        const bases = sound.length > 0 ? sound : older
        const newest = Math.max(...bases.map(({ completedAt }) => Date.parse(completedAt)))
        if (bases.length > 0)
          expect(bases.some(({ id, completedAt }) => Date.parse(completedAt) === newest && kept.has(id))).toBe(true)
      }
    }))

  it('deletes no recovery point of an earlier day because of backups of today, or because of imports', () =>
    fc.assert(
      fc.property(
        histories,
        anyRules,
        fc.array(fc.constantFrom(...POINT_KINDS), { minLength: 1 }),
        (points, rules, kinds) => {
          const today = NOW.toISOString().slice(0, 10)
          const earlier = points.filter(({ createdAt }) => createdAt < today)
          const added = SOURCES.flatMap((source) =>
            kinds.map((kind, index) =>
              kind === 'imported'
                ? point(index, { source, kind, tags: [kind], ...verified })
                : point(index / 100, { source, kind, ...verified }),
            ),
          )
          const kept = ids(planned([...earlier, ...added], rules).keep)
          expect(kept).toEqual(expect.arrayContaining(ids(planned(earlier, rules).keep)))
        },
      ),
      { numRuns: 400 },
    ))

  it('deletes nothing from an unhealthy source', () =>
    always((points, rules) => {
      expect(planned(points, rules, false).delete).toEqual([])
    }))

  it('is idempotent', () =>
    always((points, rules) => {
      const gone = new Set(planned(points, rules).delete.map(({ id }) => id))
      expect(
        planned(
          points.filter(({ id }) => !gone.has(id)),
          rules,
        ).delete,
      ).toEqual([])
    }))

  it('returns the same plan if the input order is reversed', () =>
    always((points, rules) => {
      expect(planned([...points].reverse(), rules)).toEqual(planned(points, rules))
    }))
})
