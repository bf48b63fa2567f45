/** Crash scenarios for restoring to a new instance and in place. */
import { createSilentContext } from '../../../../src/core/progress.ts'
import { basename, join } from 'node:path'
import type { Cluster } from '../../../../scripts/toolbox/postgres.ts'
import type { RestoreReport } from '../../../../src/contract/results.ts'
import { withClient } from '../../session.ts'
import type { Scenario } from '../scenario.ts'
import type { RoundResult, Lane } from '../stage.ts'
import {
  checkRestoreBackups,
  commonProblems,
  ensurePoint,
  listPointIds,
  scenarioName,
  workflowStarter,
  type SourceUnderTest,
} from './common.ts'

const COUNT = 'select count(*)::int as books, count(*) filter (where id > 2000)::int as extra from book'

/**
 * Runs `inspect` on a restored instance that the workflow left running, then destroys the instance. Returns the
 * problems found.
 */
export async function withInstance(
  subject: SourceUnderTest,
  name: string,
  inspect: () => Promise<string[]>,
): Promise<string[]> {
  const found = await inspect().catch((error: Error) => [
    `Cannot inspect the reported instance ${name}: ${error.message}`,
  ])
  const driver = await subject.lane.services.driver(subject.source)
  await driver.destroy({ dir: join(subject.lane.scratchDir, basename(name)) })
  return found
}

export const restoreToNewInstance = (subject: SourceUnderTest): Scenario => ({
  name: scenarioName('restore', subject),
  lane: subject.lane,
  async prepare() {
    const { lane, source } = subject
    const id = await ensurePoint(subject)
    return {
      start: workflowStarter(lane, 'restore', { source, recoveryPoint: id, requestedBy: 'crash' }),
      async compare(crashed) {
        const report = workflowResult<RestoreReport>(crashed)
        const found = report
          ? await withInstance(subject, report.instance, () => contentProblems(report.connection ?? ''))
          : []
        return [...found, ...(await commonProblems(subject, crashed))]
      },
    }
  },
})

/** Crash scenario for discarding an instance that an earlier restore created. */
export const discard = (subject: SourceUnderTest): Scenario => ({
  name: scenarioName('discardInstance', subject),
  lane: subject.lane,
  async prepare() {
    const { lane, source } = subject
    const id = await ensurePoint(subject)
    const restored = workflowResult<RestoreReport>(
      await lane.runWithoutCrash(workflowStarter(lane, 'restore', { source, recoveryPoint: id, requestedBy: 'crash' })),
    )
    if (!restored) throw new Error(`${id} could not be restored to a new instance`)
    return {
      start: workflowStarter(lane, 'discardInstance', { source, instance: basename(restored.instance) }),
      compare: (crashed) => commonProblems(subject, crashed, { audit: false }),
    }
  },
})

/**
 * Crash scenario for copying a restored table back under a new name. A retry that is not idempotent would fail because
 * that name exists.
 */
export const copyBack = (subject: SourceUnderTest, cluster: Cluster, database: string): Scenario => ({
  name: scenarioName('copyBack', subject),
  lane: subject.lane,
  async prepare() {
    const { lane, source } = subject
    const input = { source, tables: ['book'], requestedBy: 'crash' }
    const restored = workflowResult<RestoreReport>(
      await lane.runWithoutCrash(
        workflowStarter(lane, 'restore', { ...input, recoveryPoint: await ensurePoint(subject) }),
      ),
    )
    if (!restored) throw new Error('the table could not be restored')
    const inspect = async () => {
      const [row] = await cluster.query('select count(*)::int as books from book_before', database)
      await cluster.query('drop table book_before', database)
      return row?.['books'] === 2000 ? [] : [`the new table has ${row?.['books']} books`]
    }
    return {
      start: workflowStarter(lane, 'copyBack', { ...input, instance: restored.instance, into: 'book_before' }),
      compare: async (crashed) => [
        ...(await withInstance(subject, restored.instance, inspect)),
        ...(await commonProblems(subject, crashed)),
      ],
    }
  },
})

/**
 * Crash scenario for a restore in place. It must remove a row that was added after the backup, and take exactly one
 * safety backup.
 */
export const restoreInPlace = (subject: SourceUnderTest, cluster: Cluster, database: string): Scenario => ({
  name: scenarioName('restore in-place', subject),
  lane: subject.lane,
  async prepare() {
    const { lane, source } = subject
    const id = await ensurePoint(subject)
    const before = new Set(await listPointIds(subject))
    await cluster.query(
      `insert into book select 1 + max(id), 'extra' from (select id from book union all select 2000) b`,
      database,
    )
    const confirm = await readTargetFingerprint(lane, source)
    return {
      start: workflowStarter(lane, 'restore', {
        source,
        recoveryPoint: id,
        inPlace: true,
        confirm,
        requestedBy: 'crash',
      }),
      async compare(crashed) {
        const report = workflowResult<RestoreReport>(crashed)
        const fresh = (await listPointIds(subject)).filter((pointId) => !before.has(pointId))
        const safety = checkRestoreBackups(fresh, report)
        const content = await contentProblems(cluster.connection(database))
        if (report?.keptAs) await cluster.query(`drop database "${report.keptAs}"`)
        return [...safety, ...content, ...(await commonProblems(subject, crashed, { fresh }))]
      },
    }
  },
})

export async function readTargetFingerprint({ services }: Lane, source: string): Promise<string> {
  const { inPlace: live } = await services.driver(source)
  if (!live) throw new Error(`${source} does not support restore in place`)
  return live.fingerprint(createSilentContext())
}

async function contentProblems(connection: string): Promise<string[]> {
  const row = await withClient(
    connection,
    {},
    async (client) => (await client.query<{ books: number; extra: number }>(COUNT)).rows[0],
  )
  return row?.books === 2000 && row.extra === 0
    ? []
    : [`found ${row?.books} books, ${row?.extra} added after the backup`]
}

export function workflowResult<T>({ outcome }: RoundResult): T | undefined {
  return 'value' in outcome ? (outcome.value as T) : undefined
}
