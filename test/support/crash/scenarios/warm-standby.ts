/** Crash scenarios for the update and the promotion of a warm standby. The standby is on the server of its source. */
import { join } from 'node:path'
import { writeFile } from 'node:fs/promises'
import { compareSnapshots, takeSnapshot } from '../../../../scripts/applications/oracle.ts'
import { createCluster } from '../../../../scripts/toolbox/postgres.ts'
import type { Scenario } from '../scenario.ts'
import type { CrashStage } from '../stage.ts'
import { takeBackup, workflowStarter } from './common.ts'

const CONTENT = `create table authors (id int primary key); insert into authors values (1), (2);
  create table books (id serial primary key, author int references authors, title text);
  insert into books (author, title) select 1, md5(n::text) from generate_series(1, 30000) n;
  alter table books enable row level security; create policy first_author on books using (author = 1)`

export async function openWarmStandbyLane(stage: CrashStage): Promise<Scenario[]> {
  const cluster = await createCluster({ dir: join(stage.stack.dir, 'library'), dbname: 'library' })
  stage.onClose(() => cluster.destroy())
  await cluster.query(CONTENT, 'library')
  const connectionFile = join(stage.stack.dir, 'keys', 'library')
  await writeFile(connectionFile, cluster.connection('library'), { mode: 0o600 })

  const lane = await stage.openLane('warm-standby', (settings) => {
    const { osUser, repository } = settings['sources'].shop
    const connection = `\${file:${connectionFile}}`
    settings['sources'] = { library: { driver: 'postgres-logical', connection, repository, ...(osUser && { osUser }) } }
    settings['servers'] = { dr: { connection } }
    settings['failoverGroups'] = {}
  })
  const source = 'library'
  const setStandby = (warmStandby: object | undefined) =>
    lane.reconfigure((settings) => void Object.assign(settings['sources'].library, { warmStandby }))

  /** Leaves a standby that is one backup behind. A backup of a source that has a standby would start its own update. */
  const fallBehind = async () => {
    await cluster.query('drop database if exists promoted')
    for (const isApplied of [true, false]) {
      await cluster.query(`insert into books (author, title) values (2, 'new')`, source)
      await setStandby(undefined)
      await takeBackup({ lane, source, problems: async () => [] })
      await setStandby({ server: 'dr', database: 'promoted' })
      if (isApplied) await lane.runWithoutCrash(update)
    }
  }
  const update = workflowStarter(lane, 'updateWarmStandby', { source })
  const promote = workflowStarter(lane, 'promoteWarmStandby', { source, confirm: source, requestedBy: 'crash' })

  const findProblems = async () => {
    const leftovers = await cluster.query(`select datname as name from pg_database where datname like 'holdfast%'
      union select rolname from pg_roles where rolname like 'holdfast%'`)
    const { differences } = compareSnapshots(
      await takeSnapshot(cluster, {}, source),
      await takeSnapshot(cluster, {}, 'promoted'),
    )
    return [...differences, ...leftovers.map(({ name }) => `${name} remains`)]
  }
  const promoteAndFindProblems = async () => {
    await lane.runWithoutCrash(promote)
    return findProblems()
  }
  return [
    { name: 'updateWarmStandby', start: update, compare: promoteAndFindProblems },
    { name: 'promoteWarmStandby', start: promote, compare: findProblems },
  ].map(({ name, ...prepared }) => ({ name, lane, prepare: () => fallBehind().then(() => prepared) }))
}
