/**
 * Verifies the dumps that a restore does not choose. With the setting `parts`, a recovery point can hold the same database as an archive,
 * as a pair of schema and data archives, and as an SQL script.
 */
import { join } from 'node:path'
import { hasErrorCode } from '../../core/errors.ts'
import type { Manifest, VerificationCheck } from '../../core/records.ts'
import { destroyInstance } from '../../postgres/isolated-instance.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { VerifyJob } from '../job.ts'
import type { LogicalSourceConfig } from './config.ts'
import { findRestoreBinDir } from './database-info.ts'
import { findSplitArchive } from './dump/split-archive.ts'
import { restoreDatabase } from './restore.ts'
import { checkContent, checkExtensionsWork } from './verify.ts'

/** The artifact roles of each complete dump other than the whole archive, in the order in which a restore prefers them. */
const OTHER_DUMPS = [['schema', 'data'], ['plain']]

/** Wraps a driver's `verify` method, so that a full verification also restores and compares each dump that the instance did not use. */
export function withOtherDumps<C extends LogicalSourceConfig>(verify: (job: VerifyJob<C>) => Promise<VerificationCheck[]>): typeof verify {
  return async (job) => {
    const checks = await verify(job)
    if (job.depth !== 'full' || !job.artifacts) return checks
    for (const roles of listUnusedDumps(job.manifest)) checks.push(...(await verifyDump({ ...job, artifacts: job.artifacts }, roles)))
    return checks
  }
}

function listUnusedDumps(manifest: Manifest): string[][] {
  const hasRole = (role: string) => manifest.artifacts.some((artifact) => artifact.role === role)
  const hasWholeArchive = hasRole('database') || findSplitArchive(manifest) !== undefined
  return OTHER_DUMPS.filter((roles) => roles.every(hasRole)).slice(hasWholeArchive ? 0 : 1)
}

/** Restores one dump to a second instance below `job.dir`, compares it with the manifest, and removes that instance. */
async function verifyDump(job: VerifyJob<LogicalSourceConfig> & { artifacts: ArtifactSource }, roles: string[]) {
  const label = `part ${roles.join(' and ')}`
  const dir = join(job.dir, 'part')
  const hiddenRoles = ['database', ...OTHER_DUMPS.flat()].filter((role) => !roles.includes(role))
  const unsplit = findSplitArchive(job.manifest)?.others ?? job.manifest.artifacts
  const manifest = { ...job.manifest, artifacts: unsplit.filter(({ role }) => !hiddenRoles.includes(role)) }
  await destroyInstance(dir)
  try {
    const { target } = await restoreDatabase({ ...job, manifest, dir, options: {} })
    const restored = { ...job, binDir: await findRestoreBinDir(job), connection: target.connection }
    const checks = [...(await checkContent(restored)), ...(await checkExtensionsWork(restored))]
    return checks.map((check) => ({ ...check, name: `${label}: ${check.name}` }))
  } catch (error) {
    if (job.signal.aborted || !hasErrorCode(error, 'PROCESS_FAILED') || error.retryable) throw error
    return [{ name: label, ok: false, expected: 'a complete restore', actual: error.message }]
  } finally {
    await destroyInstance(dir)
  }
}
