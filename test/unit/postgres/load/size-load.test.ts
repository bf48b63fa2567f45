import { expect, it } from 'vitest'
import { sizeInstanceLoad } from '../../../../src/postgres/load/size-load.ts'

it.each([
  [16, 32, undefined, { jobs: 16, indexMemory: '512MB' }],
  [64, 1, undefined, { jobs: 2, indexMemory: '128MB' }],
  [2, 0.25, undefined, { jobs: 1, indexMemory: '64MB' }],
  [96, 512, undefined, { jobs: 32, indexMemory: '1024MB' }],
  [2, 4, 8, { jobs: 8, indexMemory: '128MB' }],
])('sizes the load for %d cores, %d GiB and %s requested jobs', (cores, gib, requestedJobs, size) => {
  expect(sizeInstanceLoad({ cores, freeBytes: gib * 1024 ** 3 }, { requestedJobs })).toEqual(size)
})
