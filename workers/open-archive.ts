/** An archive of `holdfast wal-push` where it can be read: in its own repository, else in one that has a copy of it. */
import { withRepositoryTimeout } from '../activities/in-time.ts'
import { createVerifier } from '../src/catalog/signing.ts'
import { listArchiveRepositories } from '../src/config/logs.ts'
import type { Config } from '../src/config/schema.ts'
import { HoldfastError } from '../src/core/errors.ts'
import { openStore } from '../src/storage/open.ts'
import { createUnionReader } from '../src/storage/together.ts'
import { type FetchableWalArchive, hasWalObjects } from '../src/wal/fetch.ts'

/**
 * Opens a `holdfast wal-push` archive in its own repository, or else in the first readable replica. With `together`, segments that one
 * repository lacks are read from the others. If none is readable, returns the own repository, so that reads report its error.
 *
 * @throws NOT_FOUND if the archive is not configured.
 */
export async function openWalArchive(config: Config, archive: string, { together = false } = {}): Promise<FetchableWalArchive> {
  const [own, ...copies] = listArchiveRepositories(config, archive)
  if (own === undefined)
    throw new HoldfastError(
      'NOT_FOUND',
      `There is no archive "${archive}"; the configuration has ${Object.keys(config.archives).join(', ') || 'none'}`,
      {
        object: archive,
      },
    )
  if (copies.length === 0) return openArchiveIn(config, archive, own)
  const openReadable = async (limit = Number.POSITIVE_INFINITY) => {
    const found: FetchableWalArchive[] = []
    for (const repository of [own, ...copies]) {
      if (found.length >= limit) break
      const one = await tryOpenArchive(config, archive, repository)
      if (one) found.push(repository === own ? one : { ...one, copyIn: repository })
    }
    return found
  }
  const found = await openReadable(together ? undefined : 1)
  const [first, ...others] = found
  if (!first) return openArchiveIn(config, archive, own)
  const store = others.length === 0 ? first.store : createUnionReader(found.map(({ store }) => store))
  return { ...first, store, places: () => openReadable() }
}

/** Returns undefined if the repository is empty, fails or times out. */
const tryOpenArchive = (config: Config, archive: string, repository: string): Promise<FetchableWalArchive | undefined> =>
  withRepositoryTimeout(openArchiveIfNotEmpty(config, archive, repository), repository).catch((error: unknown) => {
    if (error instanceof HoldfastError) return undefined
    throw error
  })

/** Returns undefined if the archive is empty, as it is on an unmounted disk. */
async function openArchiveIfNotEmpty(config: Config, archive: string, repository: string): Promise<FetchableWalArchive | undefined> {
  const opened = await openArchiveIn(config, archive, repository)
  let hasSegments = false
  try {
    hasSegments = await hasWalObjects(opened)
  } finally {
    if (!hasSegments) opened.store.close()
  }
  return hasSegments ? opened : undefined
}

async function openArchiveIn(config: Config, archive: string, repository: string) {
  const found = config.repositories[repository]
  if (!found) throw new HoldfastError('NOT_FOUND', `There is no repository "${repository}"`, { object: repository })
  const verifier = createVerifier(config.signing.publicKeys)
  return { archive, store: await openStore(repository, found), verifier, identityFile: config.encryption.identityFile }
}
