/**
 * Publishes the programs and PostgreSQL extensions of each worker in the Temporal namespace, where the
 * status reads them.
 */
import { hostname } from 'node:os'
import { join } from 'node:path'
import { isDeepStrictEqual } from 'node:util'
import type { Client } from '@temporalio/client'
import type { Config } from '../config/schema.ts'
import { loadDriver } from '../drivers/registry.ts'
import { listInstalledExtensions } from '../postgres/backup/collations-and-extensions.ts'
import { listInstallations, type PostgresInstallation } from '../postgres/programs.ts'
import { findProgram } from '../util/process/command.ts'
import { listSourceHosts } from '../config/sites.ts'
import { readStoredValue, writeStoredValue } from './stored-values.ts'

/** The software on the machine of one worker. */
export interface WorkerPrograms {
  machine: string
  /** True if the worker has the role `data`. */
  isData: boolean
  /** The names of its roles `host:<name>`. */
  hosts: string[]
  /**
   * The installations of PostgreSQL. `isConfigured` marks the installations that a restore uses only if a source names
   * them in `binDir`.
   */
  installations: (PostgresInstallation & { extensions?: string[]; isConfigured?: true })[]
  /** The missing programs that the restores of a source need, by source. */
  missingBySource: Record<string, string[]>
  /** The missing programs that only some recovery points need. */
  missing: string[]
}

const KEY = 'workerPrograms'
const HOUR_MS = 3_600_000
/** A worker renews an unchanged report every hour. An older report than this is from a worker that has stopped. */
const MAX_AGE_MS = 2 * HOUR_MS
/** The values of `RestoreNeeds.programs`. */
const OPTIONAL_PROGRAMS = ['gpg', 'pgbackrest']

const isMissing = (program: string): boolean => findProgram({ program }) === undefined

/** Returns true if a worker with these roles may have to restore a source that has these hosts. */
export const servesHosts = (
  { isData, hosts }: Pick<WorkerPrograms, 'isData' | 'hosts'>,
  sourceHosts: readonly string[],
): boolean => (sourceHosts.length === 0 ? isData : sourceHosts.some((host) => hosts.includes(host)))

/**
 * Lists the software of this machine. Runs each program of PostgreSQL only once per process, or after it was replaced.
 */
export async function inspectPrograms(
  config: Config,
  roles: Pick<WorkerPrograms, 'isData' | 'hosts'>,
): Promise<WorkerPrograms> {
  const sources = Object.entries(config.sources).filter(([name]) => servesHosts(roles, listSourceHosts(config, name)))
  const missingBySource: WorkerPrograms['missingBySource'] = {}
  for (const [name, source] of sources) {
    // PostgreSQL's programs depend on the recovery point, and `installations` has them.
    const programs = (await loadDriver(source)).programs?.({ ...source, binDir: undefined } as typeof source) ?? []
    const missing = programs.flatMap(({ program, isBackupOnly }) =>
      !isBackupOnly && isMissing(program) ? program : [],
    )
    if (missing.length > 0) missingBySource[name] = missing
  }

  const binDirs = sources.flatMap(([, source]) => ('binDir' in source && source.binDir ? join(source.binDir, '.') : []))
  const usual = await listInstallations()
  const configured = (await listInstallations([], binDirs.join(':'))).filter(
    (one) => !usual.some(({ folder }) => folder === one.folder),
  )
  const installations: WorkerPrograms['installations'] = [
    ...usual,
    ...configured.map((one) => ({ ...one, isConfigured: true as const })),
  ]
  for (const installation of installations) {
    const extensions = await listInstalledExtensions(installation.folder)
    if (extensions) installation.extensions = extensions
  }
  return { machine: hostname(), ...roles, installations, missingBySource, missing: OPTIONAL_PROGRAMS.filter(isMissing) }
}

type StoredReport = { at: number; programs: WorkerPrograms }

const readReports = async (client: Client, now: number): Promise<StoredReport[]> =>
  ((await readStoredValue<StoredReport[]>(client, KEY)) ?? []).filter(({ at }) => now - at < MAX_AGE_MS)

/** Returns the reports of the workers that were running in the last two hours before `now`, in epoch milliseconds. */
export const readWorkerPrograms = async (client: Client, now = Date.now()): Promise<WorkerPrograms[]> =>
  (await readReports(client, now)).map(({ programs }) => programs)

/**
 * Stores the report of a worker, unless it is stored already. All reports share one value, because containers
 * change their names. Two workers can therefore overwrite each other's change, so call this
 * function periodically.
 */
export async function publishWorkerPrograms(client: Client, programs: WorkerPrograms, now = Date.now()): Promise<void> {
  const identify = ({ machine, isData, hosts }: WorkerPrograms) => JSON.stringify([machine, isData, hosts])
  const reports = await readReports(client, now)
  if (reports.some((report) => now - report.at < HOUR_MS && isDeepStrictEqual(report.programs, programs))) return
  const others = reports.filter((report) => identify(report.programs) !== identify(programs))
  await writeStoredValue(client, KEY, [...others, { at: now, programs }])
}
