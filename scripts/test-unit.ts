/** `npm run test:unit`: runs test/unit, which needs only Node. Arguments go to vitest, such as a name or `--watch`. */
import { parseCLI, startVitest } from 'vitest/node'
import { shareCompileCache } from './compile-cache.ts'

shareCompileCache()

// These tests wait for no server, so one process per core is fastest.
const { filter, options } = parseCLI(['vitest', ...process.argv.slice(2)])
await startVitest('test', filter, { project: 'unit', maxWorkers: '100%', watch: false, ...options })
