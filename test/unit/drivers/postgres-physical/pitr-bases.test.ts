/**
 * Tests the windows, the choice of a base backup and the potential data loss of a source that has had several clusters.
 */
import { expect, it } from 'vitest'
import type { PointSummary } from '../../../../src/core/records/schemas.ts'
import { segmentName } from '../../../../src/core/wal/lsns.ts'
import {
  type ClusterHistory,
  computeWindowsAcrossSystems,
  selectBaseAcrossSystems,
} from '../../../../src/drivers/postgres-physical/pitr-bases.ts'
import { computeObjectiveStatus } from '../../../../src/monitoring/status/recovery-objectives.ts'

const at = (day: number) => new Date(Date.UTC(2026, 0, day)).toISOString()

/** Returns a cluster with one backup on `day`, and two segments, of which the second was archived a day later. */
function buildHistory(systemId: string, day: number): ClusterHistory {
  const segments = [1, 2].map((number) => ({
    wal: segmentName({ timeline: 1, number }),
    storedAt: at(day + number - 1),
  }))
  const wal = segmentName({ timeline: 1, number: 1 })
  const restorePoint = { name: `end of ${systemId}`, lsn: '0/1000200' }
  const base = {
    label: systemId,
    systemId,
    timeline: 1,
    walStart: wal,
    walStop: wal,
    lsnStop: '0/1000100',
    stoppedAt: at(day),
  }
  return {
    systemId,
    archive: { segmentBytes: 16 * 2 ** 20, segments, histories: {} },
    bases: [{ ...base, restorePoint }],
  }
}
const [older, newer] = [buildHistory('old', 1), buildHistory('new', 10)]

it('starts no window at a backup that has no recovery point', () => {
  const found = computeWindowsAcrossSystems([{ ...newer, bases: [], backups: newer.bases }, older])
  expect(found).toMatchObject({ windows: [{ systemId: 'old' }], clusterWithoutBackup: 'new' })
})

it('finds the restore point of a backup in an earlier cluster', () => {
  expect(selectBaseAcrossSystems([newer, older], { name: 'end of old' }).label).toBe('old')
  expect(selectBaseAcrossSystems([newer, older], { name: 'unknown' }).label).toBe('new')
})

it('does not fall back to an earlier cluster if an LSN is on two timelines of the newest one', () => {
  const branch = { wal: segmentName({ timeline: 2, number: 2 }), storedAt: at(12) }
  const archive = {
    ...newer.archive,
    segments: [...newer.archive.segments, branch],
    histories: { 2: [{ timeline: 1, lsn: '0/2000100' }] },
  }
  expect(() => selectBaseAcrossSystems([{ ...newer, archive }, older], { lsn: '0/2000200' })).toThrow(
    expect.objectContaining({ code: 'TARGET_AMBIGUOUS' }),
  )
})

it('does not count the WAL of a new cluster toward the verified backup of an earlier one', () => {
  const now = Date.parse(at(11))
  const verified = { createdAt: at(1), completedAt: at(1), position: { systemId: 'old' } } as PointSummary
  const wal = { ...computeWindowsAcrossSystems([newer, older]), inspectedAt: now }
  expect(computeObjectiveStatus({ verified, wal, now }).lossSeconds).toBe(9 * 86_400)
})
