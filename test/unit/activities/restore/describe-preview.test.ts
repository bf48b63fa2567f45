/** Tests the wording of the preview of a restore in place. */
import { expect, it } from 'vitest'
import { describeRestorePreview } from '../../../../activities/restore/describe-preview.ts'
import type { Manifest } from '../../../../src/core/records/schemas.ts'

it('does not present omitted role passwords as a loss', () => {
  const omissions = [
    {
      id: 'role-passwords',
      cause: 'unavailable',
      reason: 'only a superuser may read them',
      count: 1,
      names: ['role passwords'],
    },
  ]
  const manifest = { id: 'id', driver: 'postgres-logical', createdAt: new Date().toISOString(), omissions } as Manifest
  const target = { name: 'shop', fingerprint: 'shop', condition: 'this is the right server' }
  const { notes, background } = describeRestorePreview({ manifest, options: {}, safetyBackup: true, target })
  expect(notes).toEqual([])
  expect(background?.slice(1)).toEqual([expect.stringContaining('Existing roles keep their passwords')])
})

it('says whether a safety backup is taken before a restore under another name', () => {
  const manifest = { id: 'id', driver: 'qdrant', createdAt: new Date().toISOString() } as Manifest
  const target = { name: 'the live server', fingerprint: 'a', condition: 'this is the right server' }
  const describeLoss = (safetyBackup: boolean) =>
    describeRestorePreview({ manifest, options: { into: 'copy' }, safetyBackup, target }).loss
  expect(describeLoss(true)).toEqual([
    'The present contents of copy, if it has any.',
    expect.stringContaining('A safety backup of the source is taken first'),
  ])
  expect(describeLoss(false).at(-1)).toContain('NO SAFETY BACKUP')
})
