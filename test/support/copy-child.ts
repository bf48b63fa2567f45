/** A worker that copies a point between two folders, in a process of its own that a test kills: stands still at one object, and says so. */
import { replicatePoint } from '../../src/repository/catalog/replicate.ts'
import { createVerifier } from '../../src/repository/catalog/signing.ts'
import { createFolderStore } from '../../src/repository/stores/folder.ts'

const { from, to, source, id, publicKeys, standsAt } = JSON.parse(process.argv[2] ?? '{}') as {
  from: string
  to: string
  source: string
  id: string
  publicKeys: Record<string, string>
  /** `upload` or `manifest`. */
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
await replicatePoint(
  { store: here, verifier: createVerifier(publicKeys) },
  halting,
  { source, id },
  { stillWanted: async () => (standsAt === 'manifest' ? stand() : undefined) },
)
