/**
 * Sends the given number of MiB of random data through the sink to a store that discards it. Prints the peak RSS in
 * MiB.
 */
import { createArtifactSink } from '../../src/repository/stream/artifact-sink.ts'
import { createMemoryStore } from './memory-store.ts'

const [mebibytes, recipient] = process.argv.slice(2) as [string, string]
const memory = createMemoryStore()
const store = {
  ...memory,
  async startUpload(key: string) {
    const upload = await memory.startUpload(key)
    // Acknowledge parts only after the sender goes idle, so that the maximum number of parts is in flight.
    const waiting: (() => void)[] = []
    let quiet: NodeJS.Timeout | undefined
    const part = () =>
      new Promise<void>((done) => {
        waiting.push(done)
        clearTimeout(quiet)
        quiet = setTimeout(() => {
          for (const answer of waiting.splice(0)) answer()
        }, 1_500)
      })
    return {
      ...upload,
      part,
      complete: async (whole: { size: number }) => ({ key, size: whole.size, modified: new Date() }),
    }
  },
}
const sink = createArtifactSink({ store, prefix: 'probe/', attempt: 1, recipients: [recipient] })
const artifact = await sink.store({
  part: 'noise',
  role: 'noise',
  required: true,
  stages: [{ program: 'head', args: ['-c', `${mebibytes}M`, '/dev/urandom'] }],
})
if (artifact.storedBytes < Number(mebibytes) * 1024 * 1024) throw new Error('too little was stored')
process.stdout.write(String(Math.round(process.resourceUsage().maxRSS / 1024)))
