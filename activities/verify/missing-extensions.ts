/** Distinguishes a bad PostgreSQL backup from a worker that lacks one of its extensions. */
import { hostname } from 'node:os'
import { join } from 'node:path'
import type { SourceConfig } from '../../src/config/schema.ts'
import { errors } from '../../src/core/errors.ts'
import type { Manifest, VerificationCheck } from '../../src/core/records/schemas.ts'
import { listRestoreNeeds } from '../../src/core/points/restore-needs.ts'
import { checkExtensions } from '../../src/postgres/backup/collations-and-extensions.ts'
import { findBinDir, readProgramVersion } from '../../src/postgres/programs.ts'

/**
 * Returns the checks of a test restore, unless they failed on a worker that lacks an extension of the backup.
 *
 * @throws TOOL_MISSING in that case. A recorded failure would make restores avoid an intact backup.
 */
export async function ruleOutMissingExtensions(
  settings: SourceConfig,
  manifest: Manifest,
  checks: VerificationCheck[],
  signal: AbortSignal,
) {
  const failed = checks.filter(({ ok }) => !ok)
  if (failed.length === 0) return checks
  const missing =
    (settings.driver === 'postgres-logical' && (await findMissingExtensions(settings.binDir, manifest, signal))) ||
    (settings.driver === 'postgres-physical' && findMissingLibraries(manifest, failed))
  if (!missing) return checks

  const { source, id } = manifest
  throw errors.toolMissing(`Cannot verify ${source} ${id} on ${hostname()}, because ${missing.detail}`, {
    object: id,
    next: `${missing.next}. Then run: holdfast verify ${source} ${id}`,
  })
}

/** A dump cannot be loaded completely without its extensions, so a missing one can cause any failure. */
async function findMissingExtensions(configuredBinDir: string | undefined, manifest: Manifest, signal: AbortSignal) {
  const { postgresql, extensions } = listRestoreNeeds(manifest) ?? {}
  if (!extensions) return undefined
  const binDir = configuredBinDir ?? (await findBinDir({ version: String(postgresql), newer: true, server: true }))
  const version = await readProgramVersion(join(binDir, 'pg_restore'))
  const installed = await checkExtensions(binDir, extensions, version, signal)
  return installed?.ok === false ? installed : undefined
}

/** The error of PostgreSQL's dynamic loader. For a missing data file, the server says "could not open file". */
const MISSING_LIBRARY = /could not access file "(?:\$libdir\/)?([^"]+)": No such file or directory/

/**
 * A restored cluster needs a library only when a check calls it, so a check that fails for another reason still counts.
 */
function findMissingLibraries(manifest: Manifest, failed: readonly VerificationCheck[]) {
  const libraries = new Set(failed.map(({ actual }) => MISSING_LIBRARY.exec(actual)?.[1]))
  if (libraries.has(undefined)) return undefined
  return {
    detail: `the worker does not have the ${libraries.size > 1 ? 'libraries' : 'library'} ${[...libraries].join(', ')}`,
    next: `install the extensions of the cluster for PostgreSQL ${listRestoreNeeds(manifest)?.postgresql} on the worker`,
  }
}
