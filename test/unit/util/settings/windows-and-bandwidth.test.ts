import { expect, it } from 'vitest'
import { bandwidthSchema } from '../../../../src/util/settings/windows-and-bandwidth.ts'
import { createLimits, createBandwidthSchedule } from '../../../../workers/services.ts'

it('uses the bandwidth limit of the first matching window, then the general limit, then no limit', () => {
  let now = new Date('2026-11-20T12:00:00Z')
  const given = {
    limit: '50MB',
    at: [
      { window: 'Mon-Fri 08:00-18:00', limit: '10MB' },
      { window: 'daily 00:00-24:00', limit: '20MB' },
    ],
  }
  const limit = createBandwidthSchedule(bandwidthSchema.parse(given), () => now)
  expect(limit()).toBe(10 * 1024 ** 2)
  now = new Date('2026-11-20T18:00:00Z')
  expect(limit()).toBe(20 * 1024 ** 2)
  const office = { ...given, at: given.at.slice(0, 1) }
  expect(createBandwidthSchedule(bandwidthSchema.parse(office), () => now)()).toBe(50 * 1024 ** 2)
  expect(createBandwidthSchedule(bandwidthSchema.parse({ at: office.at }), () => now)()).toBeUndefined()
})

it('shares concurrency and bandwidth limits within a repository, but not across repositories', () => {
  const limits = createLimits({
    hot: { type: 'folder', path: '/a', concurrentBackups: 2, bandwidth: bandwidthSchema.parse({ limit: '1MB' }) },
    dr: { type: 'folder', path: '/b' },
  })
  expect(limits('hot')).toBe(limits('hot'))
  expect(Object.keys(limits('hot')).sort()).toEqual(['bandwidth', 'slots'])
  expect(limits('dr')).toEqual({})
})
