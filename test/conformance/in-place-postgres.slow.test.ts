/** Kills the restore in place of the PostgreSQL drivers. */
import { describeInPlace } from './in-place.ts'
import { listCases } from './in-place-cases.ts'

for (const testCase of listCases('postgres')) describeInPlace(testCase)
