/** Runs a rewind in a process that the test kills. Reads the request as JSON from HOLDFAST_REWIND. */
import { rewind } from '../../src/failover/rebuild/rewind.ts'

await rewind(JSON.parse(process.env['HOLDFAST_REWIND'] ?? '{}'))
process.stdout.write('done\n')
