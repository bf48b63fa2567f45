/**
 * Restores an event store in place. Replaces either the whole database, optionally rewound to an event, or individual
 * lenses (the tables that projectors fill).
 */
import { errors } from '../../../core/errors.ts'
import { toWarnings, type Warning } from '../../../core/warnings.ts'
import { queryValue, withClient } from '../../../postgres/connection/client.ts'
import { dropLogin, formatLoginName } from '../../../postgres/privileges/temporary-login.ts'
import type { ConfirmedJob, InPlace, InPlaceCommitResult } from '../../../driver-kit/driver.ts'
import type { DriverRestoreOptions } from '../../../driver-kit/job.ts'
import type { EventStoreConfig } from '../../../postgres/dump-config.ts'
import { findLoadBinDir } from '../../../postgres/dump/database-info.ts'
import { databaseInPlace } from '../../../postgres/restore/dump-in-place.ts'
import { stageDatabase } from '../../../postgres/restore/stage-database.ts'
import { createLabels } from './age-graphs.ts'
import { readRecordedLog, readRecordedWatermark } from '../../../postgres/event-store/event-log.ts'
import {
  isAlreadyLoaded,
  type LensLoad,
  listWrittenTables,
  loadLenses,
  mayOnlyRewind,
  requireLoadable,
  requireWatermarksArtifact,
  type SelectedLens,
  selectLenses,
} from './lens-load.ts'
import { listCatalogTables, warnOfUncoveredTables } from '../../../postgres/event-store/lenses.ts'
import { describeRewind, requireRewindable, rewindToEvent } from './restore.ts'
import { findOwnerForLogin, withTableWriter } from './table-writer.ts'
import { listBaselineCommands, runCheckCommand } from './verify.ts'

/**
 * Restores an event store over its live database. For a whole database, `stage` restores into a temporary database and
 * returns its OID, and `commit` replaces the live database with it. For individual lenses (read-model schemas),
 * `commit` loads the rows directly into the live database in one transaction.
 */
export const eventStoreInPlace: InPlace<EventStoreConfig, string> = {
  restoreOptions: ['parts', 'mode', 'sequence', ...databaseInPlace.restoreOptions],
  identify: databaseInPlace.identify,
  diff: databaseInPlace.diff,
  async check(job) {
    const { parts, sequence } = job.options
    requireValidOptions(job.options)
    if (sequence !== undefined) requireRewindable(job.config.events, job.manifest, sequence)
    if (!parts) return databaseInPlace.check(job)
    requireWatermarksArtifact(job.manifest)
    await withClient(job.connection, {}, async (client) => {
      const lenses = await selectLenses(client, job)
      await requireLoadable(client, job, lenses)
      await findOwnerForLogin({ ...job, tables: listWrittenTables(job, lenses), role: await readLoginName(job) })
    })
    return []
  },
  async stage(job) {
    const { parts, sequence } = job.options
    if (!parts) {
      const warnings: Warning[] = []
      const staged = await stageDatabase(job, async (connection, role) => {
        if (sequence !== undefined)
          warnings.push(...(await rewindToEvent(job.config.events, connection, job.manifest, sequence, role)))
      })
      return warnings.length > 0 ? { ...staged, warnings: [...(staged.warnings ?? []), ...warnings] } : staged
    }
    const selected = job.manifest.artifacts.filter(({ part }) => parts.includes(part))
    return {
      database: parts.join(', '),
      bytes: selected.reduce((sum, { storedBytes }) => sum + storedBytes, 0),
      staged: '',
    }
  },
  async commit(job, oid) {
    const { parts, sequence } = job.options
    if (parts) return commitLenses(job)
    const result = await databaseInPlace.commit(job, oid)
    if (sequence !== undefined) result.notes?.push(...describeRewind(job.config.events, job.manifest, sequence))
    return result
  },
  async rollback(job) {
    await (job.options.parts ? dropLogin(job.connection, await readLoginName(job)) : databaseInPlace.rollback(job))
  },
  restoresProjections: ({ parts }) => parts !== undefined,
  postChecks: ({ events }) =>
    listBaselineCommands(events).map((command) => ({
      name: command.name,
      run: ({ connection, signal }) => runCheckCommand(command, connection, signal),
    })),
}

const readLoginName = async ({ connection }: { connection: string }): Promise<string> =>
  formatLoginName(await queryValue(connection, 'select current_database()::text'))

function requireValidOptions({
  parts,
  mode,
  sequence,
  server,
  roles,
  acceptDifferences,
  jobs,
}: DriverRestoreOptions): void {
  const refuse = (object: string, message: string, next: string): never => {
    throw errors.inputInvalid(message, { object, next })
  }
  if (parts && (server || roles))
    refuse('parts', 'Cannot restore single lenses to a server or with other roles', 'omit --part')
  if (parts && acceptDifferences)
    refuse('parts', 'Cannot accept a difference in single lenses', 'omit --part to restore the whole database')
  if (parts && jobs)
    refuse('jobs', 'Cannot restore single lenses with --jobs: they share one transaction', 'omit --jobs')
  if (mode && !parts)
    refuse('mode', '--mode needs --part: it applies to single lenses', 'choose lenses with --part, or omit --mode')
  if (parts && !mode) {
    const message = `Cannot restore ${parts.join(', ')} into the live database without --mode: the mode decides what happens to existing rows`
    refuse('mode', message, 'add --mode empty, replace or upsert')
  }
  if (parts && sequence !== undefined)
    refuse('sequence', 'Cannot restore a lens up to an event', 'omit --target, or rebuild the lens from the events')
}

/** Loads the selected lenses into the live database, and returns a note for the operator about each lens. */
async function commitLenses(job: ConfirmedJob<EventStoreConfig>): Promise<InPlaceCommitResult> {
  const binDir = await findLoadBinDir(job)
  await job.requireConfirmed()
  const { lenses, warnings } = await withClient(job.connection, {}, async (client) => {
    const selected = await selectLenses(client, job)
    const labels = selected.flatMap(({ missingLabels }) => missingLabels)
    const created = toWarnings('restored-differently', ...(await createLabels(client, labels)))
    const uncovered = warnOfUncoveredTables(
      job.config.events,
      await listCatalogTables(client),
      'not-restored',
      'these tables were not restored',
    )
    return {
      lenses: labels.length > 0 ? await selectLenses(client, job) : selected,
      warnings: [...created, ...uncovered],
    }
  })
  const load = { ...job, binDir, lenses, mode: job.options.mode ?? 'empty' }
  const role = await readLoginName(job)
  if (load.mode !== 'empty' || !(await isAlreadyLoaded(load))) {
    await withClient(job.connection, {}, (client) => requireLoadable(client, job, lenses))
    job.onProgress({ phase: 'load' })
    await withTableWriter({ ...job, tables: listWrittenTables(job, lenses), role }, (connection) =>
      loadLenses({ ...load, connection }),
    )
  } else await dropLogin(job.connection, role)
  const notes = lenses.map((lens) => describeLensRestore(load, lens))
  return {
    database: lenses.map(({ name }) => name).join(', '),
    notes,
    warnings: warnings.length > 0 ? warnings : undefined,
  }
}

function describeLensRestore(load: LensLoad, { name, projectors }: SelectedLens): string {
  const { settled } = readRecordedLog(load.manifest)
  const positions = projectors.map((projector) => {
    const watermark = readRecordedWatermark(load.manifest, projector)
    const isCapped = watermark !== undefined && watermark > settled
    const from = isCapped ? `${settled}, before the events that were not committed yet` : (watermark ?? 'the beginning')
    return mayOnlyRewind(load, projector)
      ? `${projector} continues from ${from} or earlier`
      : `${projector} continues from ${from}`
  })
  return [
    load.mode === 'upsert' ? `the rows of the backup were added to ${name}` : `${name} now matches the backup`,
    ...positions,
  ].join('; ')
}
