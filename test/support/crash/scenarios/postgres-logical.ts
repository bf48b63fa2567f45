/**
 * Crash scenarios for a `postgres-logical` source: backup, verification, restore and retention of a small standalone
 * database.
 */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { type Cluster, createCluster } from '../../../../scripts/toolbox/postgres.ts'
import type { Scenario } from '../scenario.ts'
import type { CrashStage, Lane } from '../stage.ts'
import { instanceProblems } from '../checks/instances.ts'
import { serverProblems } from '../checks/source.ts'
import { expiry } from './retention.ts'
import { backup, type SourceUnderTest, verifyRestore } from './common.ts'
import { copyBack, discard, restoreToNewInstance, restoreInPlace } from './restores.ts'

const CONTENT = `create table book (id int primary key, title text not null);
  insert into book select n, 'title ' || n from generate_series(1, 2000) n;
  create sequence reading; select nextval('reading')`

export interface LogicalLane {
  lane: Lane
  backup: Scenario
  verifyRestore: Scenario
  retention: Scenario
  restore: Scenario
  restoreInPlace: Scenario
  copyBack: Scenario
  discard: Scenario
}

export async function openLogicalLane(stage: CrashStage): Promise<LogicalLane> {
  const cluster = await createCluster({ dir: join(stage.stack.dir, 'books'), dbname: 'books' })
  stage.onClose(() => cluster.destroy())
  await cluster.query(CONTENT, 'books')
  const lane = await openLane(stage, cluster)
  const problems = async () => [...(await instanceProblems(lane.scratchDir)), ...(await serverProblems(cluster))]
  const books: SourceUnderTest = { lane, source: 'books', problems }
  return {
    lane,
    backup: backup(books),
    verifyRestore: verifyRestore(books),
    retention: expiry({ lane, source: 'shelf', problems }),
    restore: restoreToNewInstance(books),
    restoreInPlace: restoreInPlace(books, cluster, 'books'),
    copyBack: copyBack(books, cluster, 'books'),
    discard: discard(books),
  }
}

async function openLane(stage: CrashStage, cluster: Cluster): Promise<Lane> {
  const connectionFile = join(stage.stack.dir, 'keys', 'books')
  await writeFile(connectionFile, cluster.connection('books'), { mode: 0o600 })
  return stage.openLane('postgres-logical', (settings) => {
    const { osUser, repository } = settings['sources'].shop
    const source = {
      driver: 'postgres-logical',
      connection: `\${file:${connectionFile}}`,
      repository,
      ...(osUser && { osUser }),
    }
    settings['sources'] = {
      books: { ...source, retention: { keepLast: 1_000 } },
      shelf: { ...source, retention: { keepLast: 1 } },
    }
    settings['failoverGroups'] = {}
  })
}
