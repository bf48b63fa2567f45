/**
 * Crash scenario for importing an older backup: exactly one recovery point must result, with the backup's original
 * date.
 */
import { cp, mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { ImportResult } from '../../../../src/contract/results.ts'
import { uniqueId, type Scenario } from '../scenario.ts'
import { commonProblems, listPointIds, workflowStarter, type SourceUnderTest } from './common.ts'
import { workflowResult } from './restores.ts'

const DAY_MS = 24 * 3_600_000

export interface LegacyBackupPaths {
  /** The directory in which the application's previous backup tool stores the backups to import. */
  dir: string
  /** The path of the RocksDB store that is backed up. */
  path: string
}

export const importScenario = (subject: SourceUnderTest, manager: LegacyBackupPaths): Scenario => ({
  name: 'importBackups',
  lane: subject.lane,
  async prepare() {
    const { lane, source } = subject
    const createdAt = new Date(Date.now() - DAY_MS).toISOString()
    const folder = await createLegacyBackup(manager, createdAt)
    const before = new Set(await listPointIds(subject))
    return {
      start: workflowStarter(lane, 'importBackups', { source, from: [folder], requestedBy: 'crash' }),
      async compare(crashed) {
        const fresh = (await listPointIds(subject)).filter((id) => !before.has(id))
        const reportedIds = workflowResult<ImportResult>(crashed)?.imported.map(({ id }) => id) ?? []
        const count =
          fresh.length === 1 && fresh.join() === reportedIds.join()
            ? []
            : [`new points: ${fresh.join(', ') || 'none'}; the run reports ${reportedIds}`]
        const catalog = await lane.services.catalog('hot')
        const manifests = await Promise.all(fresh.map(async (id) => (await catalog.readManifest(source, id)).manifest))
        const mismatches = manifests
          .filter(({ imported, createdAt: at }) => imported?.from !== folder || at !== createdAt)
          .map(
            ({ id, imported, createdAt: at }) =>
              `${id} was imported from ${imported?.from} at ${at} instead of ${folder} at ${createdAt}`,
          )
        return [...count, ...mismatches, ...(await commonProblems(subject, crashed, { fresh }))]
      },
    }
  },
})

async function createLegacyBackup({ dir, path }: LegacyBackupPaths, createdAt: string): Promise<string> {
  const id = uniqueId('nightly')
  const folder = join(dir, 'backups', id)
  await mkdir(folder, { recursive: true })
  await cp(path, join(folder, 'data'), { recursive: true })
  await writeFile(join(folder, 'metadata.json'), JSON.stringify({ id, backup_type: 'nightly', created_at: createdAt }))
  return folder
}
