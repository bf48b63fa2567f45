/** Backs up a stream through the sink to a store that discards data. Prints the peak RSS in MiB. */
import { natsSource } from '../../src/drivers/nats/config.ts'
import { driver } from '../../src/drivers/nats/driver.ts'
import { createArtifactSink } from '../../src/repository/stream/artifact-sink.ts'
import { createMemoryStore } from './memory-store.ts'

const [url, stream, recipient] = process.argv.slice(2) as [string, string, string]
const memory = createMemoryStore()
const store = {
  ...memory,
  async startUpload(key: string) {
    const upload = await memory.startUpload(key)
    return {
      ...upload,
      part: async () => {},
      complete: async (whole: { size: number }) => ({ key, size: whole.size, modified: new Date() }),
    }
  },
}
const sink = createArtifactSink({ store, prefix: 'probe/', attempt: 1, recipients: [recipient] })
const config = natsSource.parse({
  driver: 'nats',
  repository: 'hot',
  servers: [url],
  streams: { include: [stream] },
  digestUpTo: '1TB',
})
const context = { signal: new AbortController().signal, onProgress: () => {} }
const source = {
  source: 'probe',
  config,
  connection: '',
  secret: async () => '',
  orchestrator: { address: '', namespace: '' },
}
await driver.backup({ ...source, ...context, request: { id: 'probe', kind: 'manual', attempt: 1 }, sink })
process.stdout.write(String(Math.round(process.resourceUsage().maxRSS / 1024)))
