/** Finds damaged files in a WAL archive, takes them out of the recovery windows, and has the receiver replace them. */
import { getConfigEntry, listArchiveOwners } from '../../src/config/lookup.ts'
import { openWalArchive } from '../../src/config/select-readable-replica.ts'
import type { DriverContext } from '../../src/core/progress.ts'
import { writeIfPossible } from '../../src/repository/catalog/signed-records.ts'
import { createVerifier } from '../../src/repository/catalog/signing.ts'
import { type ArchivedWalFile, listWalFiles } from '../../src/repository/wal/files.ts'
import { parseWalName, type ReadableWalArchive } from '../../src/repository/wal/layout.ts'
import { findWalDamage, markLostFiles } from '../../src/repository/wal/lost-files.ts'
import { selectSupersededPieces } from '../../src/repository/wal/pieces.ts'
import { restartWalStream } from '../../src/temporal/wal-streams.ts'
import { mapConcurrently } from '../../src/util/concurrency/parallel.ts'
import type { Services } from '../runtime/services.ts'

/** Lists the segments and pieces that a recovery would read. */
async function listReplayedFiles(archive: ReadableWalArchive): Promise<ArchivedWalFile[]> {
  const { files } = await listWalFiles(archive)
  const superseded = new Set(selectSupersededPieces(files).map(({ name }) => name))
  return files.filter(({ name }) => ['segment', 'piece'].includes(parseWalName(name).kind) && !superseded.has(name))
}

/**
 * Marks damaged files of an archive in one repository, if that repository accepts writes. Then restarts the receiver of
 * the archive, if it has one. A new receiver stores the end of the archive again, and starts a base backup if none
 * follows the last gap. Idempotent.
 *
 * @param names - The damaged or missing files, as a listing names them.
 */
export async function markDamagedWal(
  { config, client, store }: Services,
  { archive: name, repository }: { archive: string; repository: string },
  names: ReadonlySet<string>,
): Promise<void> {
  if (names.size === 0) return
  const archive = { archive: name, store: await store(repository), verifier: createVerifier(config.signing.publicKeys) }
  const files = (await listReplayedFiles(archive)).filter((file) => names.has(file.name) && !file.hasDamageMarker)
  await writeIfPossible(() => markLostFiles(archive, files))
  if (config.archives[name]?.repository !== repository) return
  for (const source of listArchiveOwners(config, name)) await restartWalStream(client, config, source)
}

/**
 * Reads segments of one cluster, and marks the files that have no intact copy in any repository. Skips the files that
 * are already marked, because each listing reads those.
 *
 * @returns A description of each newly found damage, in the order of the WAL.
 * @throws The error of a store that cannot be read.
 */
export async function readAndMarkWal(
  services: Services,
  { signal, onProgress }: DriverContext,
  { archive: name, systemId, segments }: { archive: string; systemId?: string; segments: readonly { wal: string }[] },
): Promise<string[]> {
  if (segments.length === 0) return []
  const archive = await openWalArchive(services.config, name)
  const wanted = new Set(segments.map(({ wal }) => wal))
  const files = (await listReplayedFiles(archive)).filter((file) => {
    const parsed = parseWalName(file.name)
    return !file.hasDamageMarker && (parsed.systemId ?? systemId) === systemId && wanted.has(parsed.name.slice(0, 24))
  })
  let parts = 0
  const problems = await mapConcurrently(files, async (file) => {
    signal.throwIfAborted()
    onProgress({ phase: 'read the WAL', parts: parts++ })
    const problem = await findWalDamage(archive, file.name)
    return problem === undefined ? [] : [{ name: file.name, problem }]
  })
  if (problems.flat().length === 0) return []

  // The receiver deletes pieces once it has stored their whole segment.
  const remaining = new Set((await listReplayedFiles(archive)).map((file) => file.name))
  const damaged = problems.flat().filter((file) => remaining.has(file.name))
  const repository = archive.replicaRepository ?? getConfigEntry('archive', services.config.archives, name).repository
  await markDamagedWal(services, { archive: name, repository }, new Set(damaged.map((file) => file.name)))
  return damaged.map((file) => `the WAL file ${parseWalName(file.name).name} is damaged: ${file.problem}`)
}
