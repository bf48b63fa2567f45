/** Crash scenarios for restoring to a new instance and in place. */
import { createSilentContext } from '../../../../src/core/progress.ts'
import { basename, join } from 'node:path'
import type { Cluster } from '../../../../scripts/toolbox/postgres.ts'
import type { RestoreReport } from '../../../../src/contract/results.ts'
import { withClient } from '../../session.ts'
import type { Scenario } from '../scenario.ts'
import type { Crashed, Lane } from '../stage.ts'
import { commonProblems, ensurePoint, idsOf, nameOf, starting, type Subject } from './points.ts'

const COUNT = 'select count(*)::int as books, count(*) filter (where id > 2000)::int as extra from book'

/** Runs `inspect` on a restored instance that the workflow left running, then destroys the instance. Returns the problems found. */
export async function withInstance(subject: Subject, name: string, look: () => Promise<string[]>): Promise<string[]> {
  const found = await look().catch((error: Error) => [`Cannot inspect the reported instance ${name}: ${error.message}`])
  const driver = await subject.lane.services.driver(subject.source)
  await driver.destroy({ dir: join(subject.lane.scratchDir, basename(name)) })
  return found
}

export const restoreToNewInstance = (subject: Subject): Scenario => ({
  name: nameOf('restore', subject),
  lane: subject.lane,
  async prepare() {
    const { lane, source } = subject
    const id = await ensurePoint(subject)
    return {
      start: starting(lane, 'restore', { source, recoveryPoint: id, requestedBy: 'crash' }),
      async compare(crashed) {
        const report = reportOf<RestoreReport>(crashed)
        const found = report ? await withInstance(subject, report.instance, () => contentProblems(report.connection ?? '')) : []
        return [...found, ...(await commonProblems(subject, crashed))]
      },
    }
  },
})

/** Crash scenario for discarding an instance that an earlier restore created. */
export const discard = (subject: Subject): Scenario => ({
  name: nameOf('discardInstance', subject),
  lane: subject.lane,
  async prepare() {
    const { lane, source } = subject
    const id = await ensurePoint(subject)
    const made = reportOf<RestoreReport>(await lane.calm(starting(lane, 'restore', { source, recoveryPoint: id, requestedBy: 'crash' })))
    if (!made) throw new Error(`${id} could not be restored to a new instance`)
    return {
      start: starting(lane, 'discardInstance', { source, instance: basename(made.instance) }),
      compare: (crashed) => commonProblems(subject, crashed, { audit: false }),
    }
  },
})

/**
 * Crash scenario for copying a restored table back under a new name. A retry that is not idempotent would fail because that name exists.
 */
export const copyBack = (subject: Subject, cluster: Cluster, database: string): Scenario => ({
  name: nameOf('copyBack', subject),
  lane: subject.lane,
  async prepare() {
    const { lane, source } = subject
    const asked = { source, tables: ['book'], requestedBy: 'crash' }
    const made = reportOf<RestoreReport>(
      await lane.calm(starting(lane, 'restore', { ...asked, recoveryPoint: await ensurePoint(subject) })),
    )
    if (!made) throw new Error('the table could not be restored')
    const look = async () => {
      const [row] = await cluster.query('select count(*)::int as books from book_before', database)
      await cluster.query('drop table book_before', database)
      return row?.['books'] === 2000 ? [] : [`the new table has ${row?.['books']} books`]
    }
    return {
      start: starting(lane, 'copyBack', { ...asked, instance: made.instance, into: 'book_before' }),
      compare: async (crashed) => [...(await withInstance(subject, made.instance, look)), ...(await commonProblems(subject, crashed))],
    }
  },
})

/** Crash scenario for a restore in place. It must remove a row that was added after the backup, and take exactly one safety backup. */
export const restoreInPlace = (subject: Subject, cluster: Cluster, database: string): Scenario => ({
  name: nameOf('restore in-place', subject),
  lane: subject.lane,
  async prepare() {
    const { lane, source } = subject
    const id = await ensurePoint(subject)
    const before = new Set(await idsOf(subject))
    await cluster.query(`insert into book select 1 + max(id), 'extra' from (select id from book union all select 2000) b`, database)
    const confirm = await readTargetFingerprint(lane, source)
    return {
      start: starting(lane, 'restore', { source, recoveryPoint: id, target: 'in-place', confirm, requestedBy: 'crash' }),
      async compare(crashed) {
        const report = reportOf<RestoreReport>(crashed)
        const fresh = (await idsOf(subject)).filter((one) => !before.has(one))
        const safety =
          fresh.length === 1 && fresh[0] === report?.safetyBackup
            ? []
            : [`new points: ${fresh.join(', ') || 'none'}; the safety backup is ${report?.safetyBackup}`]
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
  const row = await withClient(connection, {}, async (client) => (await client.query<{ books: number; extra: number }>(COUNT)).rows[0])
  return row?.books === 2000 && row.extra === 0 ? [] : [`found ${row?.books} books, ${row?.extra} added after the backup`]
}

export function reportOf<T>({ outcome }: Crashed): T | undefined {
  return 'value' in outcome ? (outcome.value as T) : undefined
}
