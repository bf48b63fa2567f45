/** Derives from a manifest which software a restore needs, in addition to the programs of its driver. */
import type { Manifest, RestoreNeeds } from '../records/schemas.ts'

/** Returns undefined if the recovery point needs nothing of its own. */
export function listRestoreNeeds({ versions, artifacts, reference, consistency }: Manifest): RestoreNeeds | undefined {
  // The restore of a dump leaves out these entries, which are named like the keys of `versions`.
  const skipped = [consistency['providerOnly'], consistency['unrestorable']].flat()
  const extensions = Object.keys(versions).flatMap((key) =>
    skipped.includes(key) ? [] : (/^(?:cluster )?extension (.+)$/.exec(key)?.[1] ?? []),
  )

  // pg_restore cannot read the archive of a newer pg_dump.
  const majors = [versions['postgresql'], versions['pg_dump']]
    .map((version = '') => Number.parseInt(version, 10))
    .filter(Number.isFinite)
  const programs = [
    ...(reference ? [reference.engine] : []),
    ...(artifacts.some(({ inner }) => inner === 'gpg') ? ['gpg'] : []),
  ]
  if (majors.length + programs.length === 0) return undefined
  return {
    ...(majors.length > 0 && { postgresql: Math.max(...majors) }),
    ...(extensions.length > 0 && { extensions }),
    ...(programs.length > 0 && { programs }),
  }
}
