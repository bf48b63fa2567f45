/** Downloads and validates a snapshot, and restores it to the scratch server if one is configured. */
import type { Manifest } from '../../core/records.ts'
import { HoldfastError } from '../../core/errors.ts'
import { shellWord } from '../../core/shell.ts'
import { orCancelled } from '../common/cancelled.ts'
import { makeOwnFolder } from '../common/own-folder.ts'
import type { ArtifactSource, DriverContext, Restored } from '../driver.ts'
import { factsOfFile, type SnapshotFacts } from './archive.ts'
import { requireLastingToken } from './lasting-token.ts'
import { archiveIn, destroy, firstPlace, FORCE, requireOther, restoredPlace, sealRestored, writeNote } from './scratch.ts'
import { sendSnapshot } from './send.ts'
import { isStatus, type Work, withVault } from './server.ts'
import { open } from './unseal.ts'

export async function restoreScratch(
  work: Work,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  dir: string,
): Promise<Restored> {
  const url = work.config.scratch?.url
  await destroy(work, dir)
  try {
    await fetchArchive(context, manifest, source, dir)
    if (url !== undefined) await putOnScratch(work, context, manifest, dir)
  } catch (error) {
    await destroy(work, dir)
    throw orCancelled(error, context.signal, `the restore of ${manifest.id}`, dir)
  }
  return {
    target: {
      kind: 'scratch',
      dir,
      connection: url ?? archiveIn(dir),
      database: url === undefined ? archiveIn(dir) : 'vault',
      connect: url === undefined ? `tar tzf ${shellWord(archiveIn(dir))}` : `curl ${shellWord(`${url}/v1/sys/seal-status`)}`,
    },
    bytes: manifest.sizeBytes,
    notes: [
      url === undefined
        ? `${archiveIn(dir)} is the snapshot. Its checksums are right, but it was not restored to a server`
        : `${url} has the contents of the source, and is sealed. Use the unseal keys and the tokens of the source`,
    ],
  }
}

/** Downloads the snapshot into `dir`, validates its checksums and returns its metadata. */
export async function fetchArchive(
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  dir: string,
): Promise<SnapshotFacts> {
  await makeOwnFolder(dir)
  const artifact = manifest.artifacts.find(({ role }) => role === 'snapshot')
  if (!artifact) throw new HoldfastError('INTEGRITY', `${manifest.id} has no snapshot`, { object: manifest.id })
  step(context, 'fetch')
  await source.toFile(artifact, archiveIn(dir))
  step(context, 'check')
  return factsOfFile(archiveIn(dir))
}

function step({ signal, onProgress }: DriverContext, phase: string): void {
  onProgress({ phase })
  signal.throwIfAborted()
}

async function putOnScratch(work: Work, context: DriverContext, manifest: Manifest, dir: string): Promise<void> {
  const places = [firstPlace(work), restoredPlace(work)].filter((place) => place !== undefined)
  const [first] = places
  if (!first) return
  await requireLastingToken(work, manifest, context.signal)
  await withVault(work, first, context.signal, async (vault) => {
    step(context, 'open scratch')
    await writeNote(dir, { url: vault.url })
    await open(work, vault)
    await requireOther(work, vault, manifest).catch(async (error: unknown) => {
      // Clear the journal, so that clean-up does not seal a server that may be the source.
      await writeNote(dir, {})
      throw error
    })
  })
  step(context, 'restore')
  for (const place of places) {
    const done = await withVault(work, place, context.signal, (vault) =>
      sendSnapshot(work, vault, FORCE, archiveIn(dir)).then(
        async () => {
          // A scratch server that already has the source's keys stays unsealed after the restore.
          await sealRestored(work, context.signal)
          return true
        },
        async (error: unknown) => {
          // Try the next token. The original token is valid only until the first restore, and the restored token only after it.
          if (isStatus(error, 403)) return false
          if (!(error instanceof HoldfastError) || error.code !== 'INTEGRITY') throw error
          await writeNote(dir, { url: vault.url, damaged: error.message })
          return true
        },
      ),
    )
    if (done) return
  }
  throw new HoldfastError('SOURCE_UNFIT', `Cannot restore to the scratch server ${first.url}: no token has the permission`, {
    object: first.url,
    next: `give it a policy with path "${FORCE}" { capabilities = ["create", "update"] }: scratch.token on the scratch, scratch.restoredToken on the source`,
  })
}
