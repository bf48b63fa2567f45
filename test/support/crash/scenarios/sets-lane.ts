/**
 * Crash scenarios for a recovery set (a directory and a RocksDB store that are backed up together), a migration and a
 * projection rebuild.
 */
import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { openFiles } from '../../../../scripts/sources/files.ts'
import { openRocksdb } from '../../../../scripts/sources/rocksdb.ts'
import type { SampleSource } from '../../../../scripts/sources/sample.ts'
import type { Scenario } from '../scenario.ts'
import type { CrashStage } from '../stage.ts'
import { migration, migrationSettings } from './migration.ts'
import { openApplication, rebuild } from './rebuild-projection.ts'
import { setBackup, siteRecovery } from './sets.ts'
import type { SetMember } from './common.ts'

export const SET = 'site'
const MEMBERS = { papers: openFiles, ledger: openRocksdb }

export async function openSetsLane(stage: CrashStage): Promise<Scenario[]> {
  const samples: Record<string, SampleSource> = {}
  for (const [name, open] of Object.entries(MEMBERS)) {
    const dir = join(stage.stack.dir, 'site', name)
    await mkdir(dir, { recursive: true, mode: 0o755 })
    samples[name] = await open(dir)
  }
  const application = await openApplication(stage)
  const lane = await stage.openLane('sets', (settings) => {
    const sources = Object.entries(samples).map(([name, { driver, config }]) => {
      const migrations = driver === 'rocksdb' ? migrationSettings(config) : {}
      return [name, { driver, repository: 'hot', retention: { keepLast: 1_000 }, ...config, migrations }]
    })
    settings['sources'] = Object.fromEntries(sources)
    settings['sets'] = { [SET]: { sources: ['papers', { name: 'ledger', after: ['papers'] }] } }
    settings['projections'] = application.settings
    settings['failoverGroups'] = {}
  })
  const members = Object.entries(samples).map(([source, sample]): SetMember => {
    const problems = async () => (await sample.leftovers()).map((leftover) => `leftover on ${source}: ${leftover}`)
    return { lane, source, sample, problems }
  })
  const changed = members.filter(({ source }) => source === 'ledger').map(migration)
  return [setBackup(members, SET), siteRecovery(members, SET), ...changed, rebuild(lane, application)]
}
