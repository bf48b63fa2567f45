/** Checks the sources and their PostgreSQL servers. */
import { access, constants } from 'node:fs/promises'
import { listArchiveOwners } from '../../config/logs.ts'
import type { Config } from '../../config/schema.ts'
import type { OpenedServices } from '../context.ts'
import type { DoctorRecorder } from './finding.ts'

const PREFLIGHT_MS = 120_000

/** Runs the preflight checks of each source, which detect problems that would fail or degrade its next backup. */
export async function checkSources(config: Config, findings: DoctorRecorder, services: OpenedServices): Promise<void> {
  const { sources } = config
  checkArchiveOwners(config, findings)
  for (const [name, source] of Object.entries(sources)) {
    if (source.driver === 'postgres-physical' && !(await isReadable(source.pgbackrestConfig))) {
      const detail = `${source.pgbackrestConfig} is not on this machine, so the host was not checked`
      findings.ill(name, 'preflight', detail, `also run holdfast doctor on the host ${source.host}`)
      continue
    }
    await findings.guard(name, 'preflight', async () => {
      const driver = await services.driver(name)
      const signal = AbortSignal.timeout(PREFLIGHT_MS)
      const { versions, findings: found } = await driver.preflight({ signal, onProgress: () => {} })
      findings.well(
        name,
        'versions',
        Object.entries(versions)
          .map(([what, version]) => `${what} ${version}`)
          .join(', '),
      )
      for (const { name: check, ok, detail, next } of found) findings.say(ok, name, check, detail, next ?? `correct ${check} of the source`)
    })
  }
}

/**
 * Reports archives with a `keep` setting that no source uses. Configuration validation allows them, because a host that only archives WAL
 * needs no sources.
 */
function checkArchiveOwners(config: Config, findings: DoctorRecorder): void {
  for (const [name, { keep }] of Object.entries(config.archives)) {
    if (keep === undefined) continue
    const owners = listArchiveOwners(config, name)
    findings.say(
      owners.length > 0,
      `archives.${name}`,
      'keep',
      owners.length > 0
        ? `segments older than ${keep} are deleted with the backups of ${owners.join(', ')}`
        : 'no source uses it, so nothing is ever deleted',
      'set wal.archive of its source to it; after a restore of that source, add it to wal.earlier',
    )
  }
}

async function isReadable(file: string): Promise<boolean> {
  return access(file, constants.R_OK).then(
    () => true,
    () => false,
  )
}
