/**
 * Restores an event store in place. Replaces either the whole database, optionally rewound to an event, or individual
 * lenses (the tables that projectors fill).
 */
import { errors } from '../../../core/errors.ts'
import { toWarnings, type Warning } from '../../../core/warnings.ts'
import { type Client, queryValue, withClient } from '../../../postgres/connection/client.ts'
import { dropLogin, formatLoginName } from '../../../postgres/privileges/temporary-login.ts'
import type { ConfirmedJob, InPlace, InPlaceCommitResult } from '../../../driver-kit/driver.ts'
import type { DriverRestoreOptions } from '../../../driver-kit/job.ts'
import type { EventStoreConfig } from '../../../postgres/dump-config.ts'
import { findLoadBinDir } from '../../../postgres/dump/database-info.ts'
import { commitDatabase, databaseInPlace } from '../../../postgres/restore/dump-in-place.ts'
import { stageDatabase } from '../../../postgres/restore/stage-database.ts'
import { createLabels } from './age-graphs.ts'
import { readRecordedWatermarks } from '../../../postgres/event-store/event-log.ts'
import {
  formatLensRestoreCommand,
  formatRebuildCommands,
  listLensProjectors,
} from '../../../postgres/event-store/shared-projectors.ts'
import { continueNumbering, findNumberReuse } from './event-numbers.ts'
import { diffEventStore } from './preview.ts'
import {
  isAlreadyLoaded,
  type LensLoad,
  type LensLoadOutcome,
  listWrittenTables,
  loadLenses,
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
  diff: diffEventStore,
  async check(job) {
    const { parts, sequence } = job.options
    requireValidOptions(job.options)
    if (sequence !== undefined) requireRewindable(job.config.events, job.manifest, sequence)
    if (!parts) {
      const reuse = await findNumberReuse(job)
      return [...(await databaseInPlace.check(job)), ...(reuse ? [reuse] : [])]
    }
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
      // A retried commit cannot tell what its first attempt has found.
      warnings.push(...toWarnings('dependents', await findNumberReuse(job)))
      return warnings.length > 0 ? { ...staged, warnings: [...(staged.warnings ?? []), ...warnings] } : staged
    }
    const selected = job.manifest.artifacts.filter(({ part }) => parts.includes(part))
    return {
      database: parts.join(', '),
      bytes: selected.reduce((sum, { storedBytes }) => sum + storedBytes, 0),
      staged: '',
    }
  },
  commit: (job, oid) => (job.options.parts ? commitLenses(job) : commitEventStore(job, oid)),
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

/** Replaces the live database. The restored one continues after the last event number of the old one. */
async function commitEventStore(job: ConfirmedJob<EventStoreConfig>, oid: string): Promise<InPlaceCommitResult> {
  const { sequence, server } = job.options
  const isLive = server?.isSource !== false
  let numbering: Awaited<ReturnType<typeof continueNumbering>> = {}
  const handOver = async (live: Client, staging: string) => {
    numbering = await continueNumbering(job, live, staging)
  }
  const result = await commitDatabase(job, oid, isLive ? handOver : undefined)

  const rewound = sequence === undefined ? [] : describeRewind(job.config.events, job.manifest, sequence, { isLive })
  const warnings = [...(result.warnings ?? []), ...toWarnings('dependents', numbering.warning)]
  return {
    ...result,
    notes: [...(result.notes ?? []), ...rewound, ...(numbering.note ? [numbering.note] : [])],
    warnings: warnings.length > 0 ? warnings : undefined,
  }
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
  let outcome: LensLoadOutcome = { hasLiveRows: false, hasLateEvents: false }
  if (load.mode !== 'empty' || !(await isAlreadyLoaded(load))) {
    await withClient(job.connection, {}, (client) => requireLoadable(client, job, lenses))
    job.onProgress({ phase: 'load' })
    const tables = listWrittenTables(job, lenses)
    outcome = await withTableWriter({ ...job, tables, role }, (writer) => loadLenses(load, writer))
  } else await dropLogin(job.connection, role)
  warnings.push(...warnOfRepeatedEvents(load, outcome))
  const notes = lenses.map((lens) => describeLensRestore(load, lens, outcome))
  return {
    database: lenses.map(({ name }) => name).join(', '),
    notes,
    warnings: warnings.length > 0 ? warnings : undefined,
  }
}

function describeLensRestore(
  { manifest }: LensLoad,
  { name, projectors }: SelectedLens,
  outcome: LensLoadOutcome,
): string {
  const positions = projectors.map((projector) => {
    const recorded = readRecordedWatermarks(manifest, projector)
    if (!recorded) return `${projector} continues from the beginning`
    const { rows, least, most } = recorded
    const from = least === most ? most : `its ${rows} watermarks, between ${least} and ${most}`
    return `${projector} continues from ${from}${outcome.hasLiveRows || outcome.hasLateEvents ? ', or earlier' : ''}`
  })
  const state = outcome.hasLiveRows ? `the rows of the backup were added to ${name}` : `${name} now matches the backup`
  return [state, ...positions].join('; ')
}

/** Returns a warning if the projectors will process events whose effects the lenses already have. */
function warnOfRepeatedEvents({ config, manifest, lenses }: LensLoad, outcome: LensLoadOutcome): Warning[] {
  const { hasLiveRows, hasLateEvents } = outcome
  if (!hasLiveRows && !hasLateEvents) return []
  const cause = hasLateEvents
    ? `in ${manifest.id} a watermark had passed over an event that was committed later`
    : 'the upsert has kept rows that the backup lacks'
  const repair = hasLateEvents
    ? (formatRebuildCommands(config.events, lenses) ?? 'restore the lenses from another recovery point')
    : formatLensRestoreCommand(manifest, lenses)
  return toWarnings(
    'dependents',
    `${listLensProjectors(lenses).join(' and ')} will process some events twice, because ${cause}. Unless the projectors are idempotent: ${repair}`,
  )
}
