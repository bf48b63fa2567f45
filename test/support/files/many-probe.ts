/**
 * Creates the given number of files and backs them up to a store that discards data. Prints the inventory's file count
 * and the peak RSS in MiB.
 */
import { execFileSync } from 'node:child_process'
import { filesSource } from '../../../src/drivers/files/config.ts'
import { driver } from '../../../src/drivers/files/driver.ts'
import { openSource } from '../../../src/drivers/source.ts'
import { createArtifactSink } from '../../../src/repository/stream/artifact-sink.ts'
import { openDeltas } from '../deltas.ts'
import { createMemoryStore } from '../memory-store.ts'

const [root = '', files = '0'] = process.argv.slice(2)
const MAKE = `
import os, sys
for number in range(int(sys.argv[2])):
    folder = f'{sys.argv[1]}/{number // 2000:04d}'
    if number % 2000 == 0: os.makedirs(folder)
    with open(f'{folder}/file-{number:07d}.txt', 'w') as file: file.write(f'number {number}')
`
execFileSync('python3', ['-c', MAKE, root, files])
const memory = createMemoryStore()
const store = {
  ...memory,
  async startUpload(key: string) {
    const complete = async (whole: { size: number }) => ({ key, size: whole.size, modified: new Date() })
    return { ...(await memory.startUpload(key)), part: async () => {}, complete }
  },
}
const config = filesSource.parse({ driver: 'files', repository: 'hot', root })
const orchestrator = { address: '', namespace: '' }
const source = openSource(driver, { source: 'many', config, connection: '', secret: async () => '', orchestrator })
const sink = createArtifactSink({
  store,
  prefix: 'probe/',
  attempt: 1,
  recipients: [],
  deltas: await openDeltas(store),
})
const context = { signal: new AbortController().signal, onProgress: () => {} }
const { inventory } = await source.backup(context, { id: '20260101_000000_manual', kind: 'manual', attempt: 1 }, sink)
process.stdout.write(
  JSON.stringify({
    files: inventory?.['tree']?.['files'],
    mebibytes: Math.round(process.resourceUsage().maxRSS / 1024),
  }),
)
