/**
 * A child process that replicates a recovery point between two folders. It hangs at a given step and prints `stands`,
 * so that a test can kill it there.
 */
import { replicatePoint } from '../../src/repository/catalog/replicate.ts'
import { createVerifier } from '../../src/repository/catalog/signing.ts'
import { createFolderStore } from '../../src/repository/stores/folder/store.ts'

const { from, to, source, id, publicKeys, standsAt } = JSON.parse(process.argv[2] ?? '{}') as {
  from: string
  to: string
  source: string
  id: string
  publicKeys: Record<string, string>
  /** The step at which to hang: `upload` or `manifest`. */
  standsAt: string
}
const stand = () => {
  process.stdout.write('stands\n')
  return new Promise<never>(() => setInterval(() => {}, 1000))
}
const [here, there] = [await createFolderStore(from), await createFolderStore(to)]
const halting: typeof there = {
  ...there,
  async startUpload(key) {
    const upload = await there.startUpload(key)
    return standsAt === 'upload' ? { ...upload, complete: stand } : upload
  },
}
await replicatePoint({ store: here, verifier: createVerifier(publicKeys) }, halting, source, id, {
  requireCurrent: async () => (standsAt === 'manifest' ? stand() : undefined),
})
