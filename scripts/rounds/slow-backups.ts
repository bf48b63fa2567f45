/** Runs four throttled backups, so that backups are still in progress when the primary fails. */
import { until } from '../../src/util/concurrency/wait.ts'
import type { AdjustableConfig } from '../quickstart/config-text.ts'
import type { QuickstartSession } from '../quickstart/session.ts'

const NAMES = ['slow-1', 'slow-2', 'slow-3', 'slow-4']
const REPOSITORY = 'slow'
/**
 * SQL that creates 12 tables of incompressible data to prolong a backup. The worker cannot buffer them all during a
 * throttled upload, so the backup has to wait for the upload and stays connected to the primary.
 */
const BALLAST = Array.from(
  { length: 12 },
  (_, table) => `create table ballast_${table} as
    select n, (select string_agg(sha512((n * 1000 + m)::text::bytea), '') from generate_series(1, 1000) m) as noise from generate_series(1, 66) n`,
).join('; ')

/** Adds four `pg_dump` sources to the configuration, and a repository that throttles their uploads to 1 MB/s. */
export function addSlowSources({ repositories, sources }: AdjustableConfig): void {
  repositories[REPOSITORY] = { ...repositories['hot'], prefix: 'slow', bandwidth: { limit: '1MB' } }
  const { group: _, schedules: __, ...source } = sources['shop-logical'] as Record<string, unknown>
  for (const name of NAMES) sources[name] = { ...source, host: 'east', repository: REPOSITORY }
}

export const addBallast = ({ primary }: QuickstartSession): Promise<unknown> => primary.query(BALLAST)

/**
 * Starts the backups, and resolves once all of them read from the primary. `end` cancels any that still run and waits
 * for their cleanup.
 */
export async function startSlowBackups(
  { stack, primary }: QuickstartSession,
  round: number,
): Promise<{ end(): Promise<void> }> {
  const handles = await Promise.all(
    NAMES.map((source) =>
      stack.client.workflow.start('backup', {
        taskQueue: 'holdfast',
        workflowId: `${source}-${round}`,
        args: [{ source }],
      }),
    ),
  )
  // A backup has several sessions with one name.
  const reading = `select count(distinct application_name)::int as dumps from pg_stat_activity join pg_locks using (pid)
    where application_name like 'holdfast%' and relation::regclass::text like '%ballast%'`
  await until(async () => Number((await primary.query(reading))[0]?.['dumps']) >= NAMES.length, {
    timeoutMs: 120_000,
    label: 'four dumps to run',
  })
  return {
    async end() {
      for (const handle of handles) await handle.cancel().catch(() => {})
      for (const handle of handles) {
        const open = async () => (await handle.describe()).status.name === 'RUNNING'
        await until(async () => !(await open()), {
          timeoutMs: 180_000,
          label: `${handle.workflowId} to end once it is cancelled`,
        })
      }
    },
  }
}
