/**
 * Uploads the given number of MiB of filler as a snapshot, downloads it again, and prints the peak RSS in MiB. The
 * server rejects the snapshot as invalid but keeps the file.
 */
import { createHash } from 'node:crypto'
import { Readable } from 'node:stream'
import { HoldfastError } from '../../src/core/errors.ts'
import { openServer } from '../../src/drivers/qdrant/client.ts'
import { downloadSnapshot, uploadSnapshot } from '../../src/drivers/qdrant/snapshot-transfer.ts'
import { qdrantConfig } from './qdrant.ts'

const [url, mebibytes] = process.argv.slice(2) as [string, string]
const block = Buffer.alloc(1024 * 1024, 'noise')
const size = Number(mebibytes) * block.length
const hash = createHash('sha256')
function* noise() {
  for (let n = 0; n < Number(mebibytes); n += 1) {
    block.writeUInt32LE(n)
    hash.update(block)
    yield Buffer.from(block)
  }
}
const job = {
  config: qdrantConfig(url, '/tmp'),
  secret: async (reference: string) => reference,
  signal: new AbortController().signal,
}
const server = await openServer(job, { url })
const upload = {
  collection: 'docs',
  file: 'probe.snapshot',
  bytes: size,
  stream: Readable.from(noise(), { objectMode: false }),
}
const refused = await uploadSnapshot(server, upload).catch((error: unknown) => error)
if (!(refused instanceof HoldfastError) || refused.code !== 'INTEGRITY')
  throw new Error('the noise was taken for a snapshot', { cause: refused })
let received = 0
await downloadSnapshot(
  server,
  { collection: 'docs' },
  { name: 'probe.snapshot', size, checksum: hash.digest('hex') },
  async (body) => {
    for await (const chunk of body as AsyncIterable<Buffer>) received += chunk.length
  },
)
if (received !== size) throw new Error(`${received} bytes came back`)
process.stdout.write(String(Math.round(process.resourceUsage().maxRSS / 1024)))
