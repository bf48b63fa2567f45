/**
 * Copies WAL to a pgBackRest repository that missed it, because `holdfast pgbackrest archive-push` skips a repository
 * that fails.
 */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { plural } from '../../../core/format.ts'
import { errors, messageOf } from '../../../core/errors.ts'
import { listMissedWal } from '../../../core/wal/missed-wal.ts'
import type { DriverContext } from '../../../core/progress.ts'
import { historyFileName } from '../../../postgres/replication/wal-files.ts'
import { giveToPostgres } from '../../../postgres/instance/isolated-instance.ts'
import type { WalCatchUp } from '../../../contract/results.ts'
import type { PgbackrestConfig } from '../config.ts'
import { createPgbackrestClient } from './client.ts'
import { listPgbackrestRepositories } from './repositories.ts'
import { openStanza } from './stanza.ts'
import { fetchFromAny, pushToAll } from './wal-transfer.ts'
import { createProcessTempDir } from '../../../util/filesystem/process-temp-dir.ts'

/** Opens the repositories of a source, its own first. */
const openRepositories = (config: PgbackrestConfig) =>
  listPgbackrestRepositories(config).map(({ repository, pgbackrestConfig }) => {
    const location = { ...config, pgbackrestConfig }
    return { repository, stanza: openStanza(location), client: createPgbackrestClient(location) }
  })

type Repository = ReturnType<typeof openRepositories>[number]

async function readContents({ stanza, client }: Repository) {
  const [{ backups, systemId }, archive] = await Promise.all([stanza.info(), stanza.archive()])
  return { client, systemId, archive, backups: backups.filter((backup) => backup.systemId === systemId) }
}

/** Returns true if any repository of the source has the segment. Throws only if none can be read. */
export async function hasWalInAny(config: PgbackrestConfig, wal: string): Promise<boolean> {
  const results = await Promise.allSettled(openRepositories(config).map(({ stanza }) => stanza.hasWal(wal)))
  const failures = results.flatMap((result) => (result.status === 'rejected' ? [result.reason] : []))
  if (failures.length === results.length) throw failures[0]
  return results.some((result) => result.status === 'fulfilled' && result.value)
}

/**
 * Copies to each repository the WAL that it needs and another repository has. Idempotent.
 *
 * @param last - The newest segment that the primary has archived.
 * @returns One entry for each repository, or none if the source has only one.
 */
export async function catchUpWal(
  config: PgbackrestConfig,
  { signal, onProgress }: DriverContext,
  last: string,
): Promise<WalCatchUp[]> {
  const repositories = openRepositories(config)
  if (repositories.length < 2) return []
  const listings = repositories.map(readContents)
  const readable = (await Promise.allSettled(listings)).flatMap((result) =>
    result.status === 'fulfilled' ? result.value : [],
  )
  const catchUp = async ({ repository, client }: Repository, at: number): Promise<WalCatchUp> => {
    const dir = await createProcessTempDir('catchup')
    let copied = 0
    try {
      await giveToPostgres(dir, config.osUser)
      const own = await (listings[at] as (typeof listings)[number])
      // After pg_upgrade, a repository that has missed stanza-upgrade lists the WAL of the earlier cluster.
      const others = readable.filter((other) => other.client !== client && other.systemId === own.systemId)
      const { timelines, segments } = listMissedWal(own, others, last)
      // The time at which the last segment of a range was stored counts as the end of its recovery window. Copying the
      // newest segment first keeps that time true if the copy is interrupted.
      const isLastMissing = !own.archive.segments.some(({ wal }) => wal === last)
      for (const name of new Set([
        ...timelines.map(historyFileName),
        ...(isLastMissing ? [last] : []),
        ...segments.toReversed(),
      ])) {
        onProgress({ phase: `copy WAL to ${repository}`, parts: copied })
        const path = join(dir, name)
        const sources = others.map((other) => other.client)
        const { isFound, failures } = await fetchFromAny(sources, name, path, { signal })
        if (!isFound)
          throw failures[0] ?? errors.notFound(`no other repository that answers has ${name}`, { object: name })
        await pushToAll([client], path, { signal })
        await rm(path)
        copied++
      }
      return { repository, copied }
    } catch (error) {
      if (signal.aborted) throw error
      return { repository, copied, problem: messageOf(error) }
    } finally {
      await rm(dir, { recursive: true, force: true })
    }
  }
  return Promise.all(repositories.map(catchUp))
}

/** Returns the reason why the source's own repository must keep its old WAL for another repository, or undefined. */
export async function findReplicaBlocker(config: PgbackrestConfig): Promise<string | undefined> {
  const [first, ...replicas] = openRepositories(config)
  if (!first || replicas.length === 0) return undefined
  const own = await readContents(first)
  // Only WAL before the newest backup is ever pruned.
  const last = own.backups.at(-1)?.walStart
  if (last === undefined) return undefined
  const reasons = replicas.map(async (replica) => {
    try {
      const contents = await readContents(replica)
      if (contents.systemId !== undefined && contents.systemId !== own.systemId)
        return `the stanza in ${replica.repository} belongs to another cluster, so it cannot receive WAL: run pgbackrest stanza-upgrade for it`
      const { length } = listMissedWal(contents, [own], last).segments
      return length > 0
        ? `${replica.repository} has missed ${plural(length, 'WAL segment')}, which the schedule walSwitch has not copied yet`
        : []
    } catch (error) {
      return `Holdfast cannot tell whether ${replica.repository} has all WAL: ${messageOf(error)}`
    }
  })
  return (await Promise.all(reasons)).flat()[0]
}
