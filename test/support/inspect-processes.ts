/**
 * Prints the result of one process or file inspection as JSON. Tests run it with fewer privileges:
 * `inspect-processes.ts WHAT PATH [UID]`.
 */
import { findLockHolders as storeHolders } from '../../src/drivers/rocksdb/store-directory.ts'
import { isStartBlocked } from '../../src/failover/control-data.ts'
import { listLockHolders as lockHolders } from '../../src/failover/epoch.ts'
import { processesIn, stopMarked } from '../../src/util/process/find-processes.ts'

const [what = '', path = '', uid] = process.argv.slice(2)
const INSPECTIONS: Record<string, () => Promise<unknown>> = {
  folder: async () => (await processesIn(path)).map(({ pid }) => pid),
  lock: () => lockHolders(path),
  store: async () => (await storeHolders(path)).map(({ pid }) => pid),
  stopMarked: async () => (await stopMarked(path)) ?? 'stopped',
  pinned: () => isStartBlocked({ dataDir: path }),
}
// After the imports, because that user may not be allowed to read the sources.
if (uid !== undefined) process.setuid?.(Number(uid))
console.log(JSON.stringify(await INSPECTIONS[what]?.().catch((error: { code: string }) => error.code)))
