/** Kills the restore in place of the clustered systems: Raft clusters, NATS and Temporal. */
import { describeInPlace } from './in-place.ts'
import { listCases } from './in-place-cases.ts'

for (const testCase of listCases('clustered')) describeInPlace(testCase)
