/**
 * A worker process that uploads random data: `memory-worker.ts <config> <roles> <bytes>`.
 *
 * Prints JSON with its resident memory in MB as reported by the kernel, both after start-up and at the peak during the upload.
 */
import { readFileSync, writeFileSync } from 'node:fs'
import { loadConfig } from '../../src/config/load.ts'
import { createArtifactSink } from '../../src/repository/stream/artifact-sink.ts'
import { openStore } from '../../src/repository/stores/open.ts'
import { parseRoles, startWorker } from '../../workers/worker.ts'
import { round } from './rows.ts'

const [configFile, roles, bytes] = process.argv.slice(2) as [string, string, string]
const config = await loadConfig(configFile)
const repository = config.repositories['hot']
if (!repository) throw new Error('the configuration has no repository named "hot"')
const worker = await startWorker(config, parseRoles(roles))
const ready = readResidentMb('VmRSS')
// Reset the kernel's peak RSS counter, so that only the upload is measured.
writeFileSync('/proc/self/clear_refs', '5')
const store = await openStore('hot', repository)
const sink = createArtifactSink({ store, prefix: `memory/${bytes}/`, attempt: 1, recipients: config.encryption.recipients })
const from = performance.now()
const artifact = await sink.store({
  part: 'noise',
  role: 'noise',
  required: true,
  stages: [{ program: 'head', args: ['-c', bytes, '/dev/urandom'] }],
})
const seconds = (performance.now() - from) / 1000
const peak = readResidentMb('VmHWM')
if (artifact.storedBytes < Number(bytes)) throw new Error('the stored artifact is smaller than the incompressible input')
await store.delete(artifact.key)
store.close()
await worker.stop()
process.stdout.write(`${JSON.stringify({ ready, peak, seconds: round(seconds, 1) })}\n`)

function readResidentMb(field: 'VmRSS' | 'VmHWM'): number {
  const match = new RegExp(`^${field}:\\s+(\\d+) kB`, 'm').exec(readFileSync('/proc/self/status', 'utf8'))
  return Math.round((Number(match?.[1]) * 1024) / 1e6)
}
