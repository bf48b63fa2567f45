/** Crash scenario for importing an older backup: exactly one recovery point must result, with the backup's original date. */
import { cp, mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { ImportResult } from '../../../../src/contract/results.ts'
import { freshId, type Scenario } from '../scenario.ts'
import { commonProblems, idsOf, starting, type Subject } from './points.ts'
import { reportOf } from './restores.ts'

const DAY_MS = 24 * 3_600_000

export interface Manager {
  /** The directory in which the application's previous backup tool stores the backups to import. */
  dir: string
  /** The path of the RocksDB store that is backed up. */
  path: string
}

export const importScenario = (subject: Subject, manager: Manager): Scenario => ({
  name: 'importBackups',
  lane: subject.lane,
  async prepare() {
    const { lane, source } = subject
    const createdAt = new Date(Date.now() - DAY_MS).toISOString()
    const folder = await keepBackup(manager, createdAt)
    const before = new Set(await idsOf(subject))
    return {
      start: starting(lane, 'importBackups', { source, from: [folder], requestedBy: 'crash' }),
      async compare(crashed) {
        const fresh = (await idsOf(subject)).filter((id) => !before.has(id))
        const told = reportOf<ImportResult>(crashed)?.imported.map(({ id }) => id) ?? []
        const count =
          fresh.length === 1 && fresh.join() === told.join() ? [] : [`new points: ${fresh.join(', ') || 'none'}; the run reports ${told}`]
        const catalog = await lane.services.catalog('hot')
        const manifests = await Promise.all(fresh.map(async (id) => (await catalog.readManifest(source, id)).manifest))
        const strange = manifests
          .filter(({ imported, createdAt: at }) => imported?.from !== folder || at !== createdAt)
          .map(
            ({ id, imported, createdAt: at }) => `${id} was imported from ${imported?.from} at ${at} instead of ${folder} at ${createdAt}`,
          )
        return [...count, ...strange, ...(await commonProblems(subject, crashed, { fresh }))]
      },
    }
  },
})

async function keepBackup({ dir, path }: Manager, createdAt: string): Promise<string> {
  const id = freshId('nightly')
  const folder = join(dir, 'backups', id)
  await mkdir(folder, { recursive: true })
  await cp(path, join(folder, 'data'), { recursive: true })
  await writeFile(join(folder, 'metadata.json'), JSON.stringify({ id, backup_type: 'nightly', created_at: createdAt }))
  return folder
}
