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
