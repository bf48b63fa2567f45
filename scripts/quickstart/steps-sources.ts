/**
 * Optional quickstart steps that back up a source, verify the backup, destroy the data and restore it in place. `--all`
 * does this for the sample sources, and `--in-place` for the PostgreSQL database. `--pages` takes a delta that skips
 * pages.
 */
import type { PointSummary } from '../../src/core/records/schemas.ts'
import { run } from '../../src/util/process/run.ts'
import { type RestoreScenarioResult, runRestoreScenario } from '../sources/restore-scenario.ts'
import { runWorkflow, type QuickstartSession } from './session.ts'
import { holdfastCommand } from './stack.ts'

let runs = 0

export async function exerciseSampleSources(session: QuickstartSession): Promise<string> {
  const rows: RestoreScenarioResult[] = []
  session.report.sources = rows
  for (const [source, sample] of Object.entries(session.stack.samples)) {
    session.signal.throwIfAborted()
    session.say(`backing up, destroying and restoring ${source}`)
    rows.push(
      await runRestoreScenario(
        (type, input) => runWorkflow(session, type, input, `${type}-${source}-${++runs}`),
        source,
        sample,
      ),
    )
    const leftovers = await sample.leftovers()
    if (leftovers.length > 0) throw new Error(`leftovers on ${source}: ${leftovers.join(', ')}`)
  }
  return rows
    .map(
      ({ source, restoredEqual, seconds }) =>
        `${source} ${restoredEqual ? 'equal' : 'DIFFERS'} in ${seconds.toFixed(0)} s`,
    )
    .join(', ')
}

/**
 * Tests a restore in place of the PostgreSQL database. Compares only `price_list`, because the simulated application
 * keeps inserting rows.
 */
export async function restoreInPlace(session: QuickstartSession): Promise<string> {
  const { primary } = session
  const prices = {
    driver: 'postgres-logical',
    contents: async () => JSON.stringify(await primary.query('select sum(price) from price_list').catch(() => 'lost')),
    change: async () => void (await primary.query('update price_list set price = 0')),
    destroy: async () => void (await primary.query('drop table price_list')),
  }
  const row = await runRestoreScenario((type, input) => runWorkflow(session, type, input), 'shop-logical', prices)
  session.report.sources = [...(session.report.sources ?? []), row]
  return `shop-logical ${row.restoredEqual ? 'equal' : 'DIFFERS'} in ${row.seconds.toFixed(0)} s`
}

/**
 * Takes a full dump and a delta while the application writes. Throws unless the delta skips pages and passes a full
 * verification.
 */
export async function skipPages(session: QuickstartSession): Promise<string> {
  const source = 'shop-logical'
  await runWorkflow(session, 'backup', { source, kind: 'full' })
  await session.primary.query('update pgbench_accounts set abalance = abalance + 1 where aid % 10000 = 0')
  const { id, verification } = await runWorkflow(session, 'backup', { source, verify: 'full' })
  const { stdout } = await run(
    holdfastCommand(['point', 'list', source, '--json', '--config', session.stack.configFile]),
  )
  const { points }: { points: PointSummary[] } = JSON.parse(stdout)
  const skipped = points.find((point) => point.id === id)?.pages?.skippedPages
  if (!skipped || !verification?.ok) throw new Error(`the delta ${id} has skipped no page, or was not verified`)
  return `the delta ${id} skipped ${skipped} pages, and was verified`
}
