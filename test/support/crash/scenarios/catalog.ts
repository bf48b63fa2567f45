/**
 * Crash scenarios for managing recovery points: replication, keys, holds, deletion and import. All use one small
 * RocksDB store.
 */
import { randomUUID } from 'node:crypto'
import { appendFile, copyFile, mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { fillStore } from '../../../../scripts/sources/rocksdb.ts'
import { findProgram } from '../../../../scripts/toolbox/find.ts'
import type { Scenario } from '../scenario.ts'
import type { CrashStage, Settings } from '../stage.ts'
import { importScenario } from './import.ts'
import { repair, replicas } from './replication.ts'
import { keyCheck, rotation } from './keys.ts'
import { instanceProblems } from '../checks/instances.ts'
import type { SourceUnderTest } from './common.ts'
import { deletion, hold, release } from './hold-and-delete.ts'

/** The name of the replica repository. */
export const REPLICA_REPOSITORY = 'dr'
const BUCKET = 'backups-dr'

export async function openCatalogLane(stage: CrashStage): Promise<Scenario[]> {
  const dir = join(stage.stack.dir, 'catalog')
  await mkdir(dir)
  const path = join(dir, 'store')
  await fillStore(path, 2_000)
  await stage.stack.s3.createBucket(BUCKET)
  const identityFile = join(dir, 'identity.txt')
  await copyFile(stage.stack.config.encryption.identityFile ?? '', identityFile)
  const lane = await stage.openLane('catalog', (settings) => {
    const source = { driver: 'rocksdb', host: 'here', repository: 'hot', path, programs: { ldb: findProgram('ldb') } }
    const retention = { keepLast: 1_000 }
    settings['repositories'][REPLICA_REPOSITORY] = {
      ...(settings['repositories'] as Settings)['hot'],
      bucket: BUCKET,
      id: randomUUID(),
    }
    settings['encryption'].identityFile = identityFile
    settings['access'] = { importDirs: [dir] }
    settings['sources'] = {
      // With a calendar schedule a backup does not replicate by itself, which leaves work for the run under test.
      copied: { ...source, retention, replicas: [{ to: REPLICA_REPOSITORY, schedule: { calendar: 'Sun 04:00' } }] },
      sealed: { ...source, retention },
      marked: { ...source, retention },
      importing: { ...source, retention },
    }
    settings['failoverGroups'] = {}
  })
  const subject = (source: string): SourceUnderTest => ({
    lane,
    source,
    problems: () => instanceProblems(lane.scratchDir),
  })
  const addIdentity = (identity: string) => appendFile(identityFile, identity)
  return [
    replicas(subject('copied'), REPLICA_REPOSITORY),
    repair(subject('copied'), REPLICA_REPOSITORY),
    rotation(subject('sealed'), { dir, addIdentity }),
    keyCheck(subject('sealed')),
    hold(subject('marked')),
    release(subject('marked')),
    deletion(subject('marked')),
    importScenario(subject('importing'), { dir, path }),
  ]
}
