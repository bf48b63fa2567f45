/** Creates the snapshots for a recovery point, in a process that the test kills to simulate a worker crash. */
import { qdrantConfig, qdrantDriver } from './qdrant.ts'

const [url, id] = process.argv.slice(2) as [string, string]
const driver = qdrantDriver(qdrantConfig(url, '/tmp'))
await driver.snapshots?.create(
  { signal: new AbortController().signal, onProgress() {} },
  { id, kind: 'manual', attempt: 1 },
)
