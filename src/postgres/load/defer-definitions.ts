/**
 * Restores the definitions of an archive, even if the server rejects them until certain rows exist. For example, a
 * column of the type `geography(point, 990001)` needs its row in `spatial_ref_sys`, but pg_dump puts all definitions
 * before all rows.
 */
import { collectReachable } from '../restore/dependencies.ts'
import { hasInserts, isLoadedDirectly, qualifiedEntryName, type TocEntry } from '../backup/dump-toc.ts'
import { runExtensionSteps } from './extension-steps.ts'
import { listExtensionData, restoreContents, runRestorePass } from './load-archive.ts'
import { type LoadJob, type LocalArchive, withLoadSession } from './load-job.ts'
import { reduceTables } from './reduce-table.ts'
import { hasNoLoadedRows, queryByName, type RejectedDefinition } from './retry-failed.ts'
import { isLoss, type LoadProblem, toLosses } from './load-problems.ts'
import { isDenied } from './server-errors.ts'

/**
 * Restores the pre-data section, and runs the extensions' steps that precede the rows. While definitions are rejected,
 * loads rows early and retries: first the rows of extensions, then the rows of all tables that exist. The dependents
 * of a rejected definition are rejected too, so they are retried with it.
 *
 * @param creates - If true, pg_restore also creates the database.
 * @returns The problems, and the job for the rest of the load, which skips the rows that were loaded early.
 */
export async function restoreDefinitions(load: LoadJob, archive: LocalArchive, creates: boolean) {
  // A rejected definition is not a loss yet, because it may only need rows.
  let waiting: readonly RejectedDefinition[] = []
  const defer = (rejected: readonly RejectedDefinition[]) => {
    waiting = rejected
    return []
  }
  const problems = await runRestorePass(load, archive, { section: 'pre-data', creates, reportMissing: defer })

  // pg_restore skips the properties of the database unless it creates the database, so they cannot be retried.
  const { final = [], deferred = [] } = Object.groupBy(waiting, ({ entry }) =>
    entry && !isAboutDatabase(entry) ? 'deferred' : 'final',
  )
  waiting = deferred
  problems.push(...(await runExtensionSteps(load, 'beforeLoad')))

  // Loading rows does not help a definition that the role may not create, or its dependents. So the load can end or
  // continue without loading any rows early.
  const forbidden = waiting.filter(({ error }) => load.login && isDenied(error) && error.kind !== 'function-denied')
  load.onPrepared?.(toLosses(forbidden))
  const hopeless = collectReachable(forbidden, ({ entry }) =>
    waiting.filter((other) => other.entry?.needs.includes(entry?.id ?? 0)),
  )
  const needsRows = hopeless.size < waiting.length

  // The rows of extensions usually suffice, so they come first. Each stage repeats until a round creates no further
  // definition.
  const loaded = new Set<TocEntry>()
  const extensionData = listExtensionData(archive.entries)
  const allData = archive.entries.filter(({ kind }) => kind === 'TABLE DATA')
  for (const stage of load.tables ? [extensionData] : [extensionData, allData]) {
    for (let before = Infinity; needsRows && waiting.length > 0 && waiting.length < before; ) {
      before = waiting.length
      const entries = waiting.flatMap(({ entry }) => entry ?? [])
      const blocked = new Set(entries.map(qualifiedEntryName))
      const batch = stage.filter(
        (entry) => !loaded.has(entry) && !blocked.has(qualifiedEntryName(entry)) && !load.shouldSkip?.(entry),
      )
      if (batch.length === 0) break

      const early = await loadRowsEarly(load, archive, batch)
      for (const entry of early.loaded) loaded.add(entry)
      problems.push(...early.problems, ...(await runRestorePass(load, archive, { entries, reportMissing: defer })))
    }
  }

  // As a last resort, create the tables without the parts that the server rejects. Their dependents may then succeed.
  if (load.canSimplify && waiting.length > 0) {
    const entries = waiting.flatMap(({ entry }) => entry ?? [])
    const reduced = await reduceTables(load, entries)
    const dependents = entries.filter((entry) => !reduced.created.has(entry))
    problems.push(
      ...reduced.problems,
      ...(await runRestorePass(load, archive, { entries: dependents, reportMissing: defer })),
    )
  }

  // The selected tables may need the configuration of their extensions, such as the catalog of a hypertable.
  const remaining = load.tables ? extensionData.filter((entry) => !loaded.has(entry)) : []
  if (remaining.length > 0) problems.push(...(await restoreRowsOf(load, archive, remaining)))
  for (const entry of remaining) loaded.add(entry)

  return {
    problems: [...toLosses([...final, ...waiting]), ...problems],
    rest: { ...load, shouldSkip: (entry: TocEntry) => loaded.has(entry) || (load.shouldSkip?.(entry) ?? false) },
  }
}

const isAboutDatabase = ({ kind, name }: TocEntry): boolean =>
  kind.startsWith('DATABASE') || (['ACL', 'COMMENT', 'SECURITY LABEL'].includes(kind) && name.startsWith('DATABASE '))

function restoreRowsOf(load: LoadJob, archive: LocalArchive, entries: readonly TocEntry[]): Promise<LoadProblem[]> {
  const chosen = new Set(entries)
  const shouldSkip = (entry: TocEntry) =>
    (entry.section !== 'pre-data' && !chosen.has(entry)) || (load.shouldSkip?.(entry) ?? false)
  return restoreContents({ ...load, tables: undefined, shouldSkip }, archive)
}

/**
 * Loads the rows of the given tables. Rows can in turn need a deferred definition, for example if they name it as a
 * `regclass`. A table that is still empty is therefore left for a later attempt, which reports its errors.
 */
async function loadRowsEarly(load: LoadJob, archive: LocalArchive, entries: readonly TocEntry[]) {
  const problems = await restoreRowsOf(load, archive, entries)
  // Only a COPY into the table itself loads all rows or none, and so can be repeated.
  const { once: loaded = [], repeatable = [] } = Object.groupBy(entries, (entry) =>
    hasInserts(entry) || !isLoadedDirectly(entry) ? 'once' : 'repeatable',
  )
  // The tables are inspected even without a problem, because errors that name a missing table of the dump are not
  // reported.
  await withLoadSession(load, async (client) => {
    for (const entry of repeatable) {
      const exists =
        (await queryByName(client, 'select where to_regclass($1) is not null', [qualifiedEntryName(entry)])).length > 0
      if (exists && !(await hasNoLoadedRows(client, entry))) loaded.push(entry)
    }
  })
  const isFinal = repeatable.length < entries.length
  return { loaded, problems: isFinal ? problems : problems.filter((problem) => !isLoss(problem)) }
}
