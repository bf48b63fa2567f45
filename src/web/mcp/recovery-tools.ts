/** The read-only MCP tools that report status, plan a recovery, compare backups and check failover readiness. */
import { z } from 'zod'
import { time } from '../../contract/input-fields.ts'
import { errors } from '../../core/errors.ts'
import { describeRun } from '../../temporal/runs/describe.ts'
import { diffRecoveryPoints } from '../../history/list-points.ts'
import { getWindowEnd } from '../../core/wal/pitr-plan.ts'
import type { HistoryWindow, RecoveryHistory } from '../../history/recovery-history.ts'
import { chooseRoute } from '../../history/choose-route.ts'
import {
  type AddTool,
  backupSourceParameter,
  MAX_WAIT_MS,
  type McpContext,
  resolveBackupSource,
  resolveSourceName,
  sourceParameter,
  startAndWait,
  unwrapRunResult,
} from './tool-helpers.ts'
import { requireOneHistory, warnOfLostWrites } from '../../history/lost-writes.ts'
import { readHistory } from '../../history/read-history.ts'
import { showRunTo } from '../run-rows.ts'
import { findEarliestMoment } from '../../monitoring/status/overview.ts'
import type { SourceOverview } from '../../monitoring/status/health.ts'
import { readTableReport } from '../../monitoring/status/table-report.ts'
import { searchTableBriefly } from '../search-table.ts'

/** A restore of a database continues to the end of its window by itself. A restore of a server needs a later commit. */
function formatTarget({ walSource, windows }: RecoveryHistory, window: HistoryWindow, moment: string): string {
  const [at, end] = [Date.parse(moment), getWindowEnd(window)]
  if (walSource !== undefined || at < end) return `--time ${new Date(at).toISOString()}`
  const isLast = window.endReason === 'last-commit' && window === windows.at(-1)
  return isLast ? '--target end-of-log' : `--time ${new Date(end - 1).toISOString()}`
}

/** Omits `days`, which only feeds the calendar of the web UI. */
function describeSource(source: SourceOverview) {
  const { days, ...facts } = source
  return { ...facts, canGoBackTo: findEarliestMoment(source) }
}

/** Registers `recovery.status`, `recovery.plan`, `table.history`, `backup.diff` and `failover.readiness`. */
export function addRecoveryTools(addTool: AddTool, context: McpContext): void {
  const { config, services } = context

  addTool('recovery.status', {
    description:
      'Report whether each source can be recovered, how far back (canGoBackTo), what would be lost, and what is wrong; or report the state of one run',
    input: {
      source: z.string().optional(),
      run: z.string().optional().describe('the ID of a run that another tool returned'),
    },
    effect: 'reads',
    async handle({ source: name, run }) {
      if (run !== undefined)
        return showRunTo({ ...context.person, agent: true }, await describeRun(await context.client(), run))
      const { at, health, reasons, sources, groups, waiting, problems } = await context.overview()
      if (name === undefined)
        return { at, health, reasons, sources: sources.map(describeSource), groups, waiting, problems }

      // The problems of other sources are left out.
      const selected = resolveSourceName(config, name)
      const own = sources.find(({ source }) => source === selected)
      if (!own) throw errors.notFound(`${selected} has no recovery points left`, { object: selected })
      const ownRuns = waiting.filter(({ run }) => run.subject === selected)
      return { at, health: own.health, reasons: own.reasons, sources: [describeSource(own)], waiting: ownRuns }
    },
  })

  addTool('recovery.plan', {
    description: 'Estimate the duration and data loss of a restore to a point in time. Nothing is restored',
    input: {
      source: sourceParameter,
      moment: time.describe("such as 2026-01-15T12:00:00Z, a time from PostgreSQL's log, or '20m ago'"),
    },
    effect: 'reads',
    async handle({ source: name, moment }) {
      const source = resolveSourceName(config, name)
      const history = await readHistory(context, source)
      if (history.problem)
        throw errors.storeUnreachable(`Cannot read the archived WAL of ${source}: ${history.problem}`, {
          object: source,
        })
      requireOneHistory(history.lostWrites, moment)
      const route = chooseRoute(history, moment)
      if (!route)
        throw errors.targetOutOfRange(`${source} has no recovery point from before ${moment}`, {
          next: 'choose a later time; backup.list shows the recovery points',
        })

      const { window, point, dataTime } = route
      return {
        route: window ? 'wal' : 'backup',
        restores_to: dataTime,
        lost_seconds: route.lostSeconds,
        restore_seconds: route.seconds,
        verified: route.isVerified,
        warning:
          warnOfLostWrites(history.lostWrites, moment)[0]?.message ??
          (route.shortfall && `The WAL does not lead to that moment: ${route.shortfall}`),
        command: `holdfast restore ${source} ${window ? formatTarget(history, window, moment) : point?.id}`,
      }
    },
  })

  addTool('table.history', {
    description:
      "Show a table's row counts and column changes in all backups, and the transactions that deleted or updated most of its rows. Returns no rows",
    input: { source: sourceParameter, table: z.string().describe('such as public.orders') },
    effect: 'probes',
    async handle({ source: name, table }) {
      const source = resolveSourceName(config, name)
      const wal = await searchTableBriefly(context, context.person, { source, table }, AbortSignal.timeout(MAX_WAIT_MS))
      return readTableReport(services, config, source, table, wal)
    },
  })

  addTool('backup.diff', {
    description: 'Compare two backups of a source: files, sizes and row counts that changed',
    input: { source: backupSourceParameter, backup_id_a: z.string(), backup_id_b: z.string() },
    effect: 'reads',
    async handle({ source: name, backup_id_a, backup_id_b }) {
      const source = await resolveBackupSource(context, name, backup_id_a, backup_id_b)
      return diffRecoveryPoints(services, config, { source }, [backup_id_a, backup_id_b])
    },
  })

  addTool('failover.readiness', {
    description: 'Run the readiness checks of a failover, without changing anything',
    input: { group: z.string() },
    effect: 'probes',
    async handle({ group }) {
      const run = await startAndWait(context, 'evaluateReadiness', { group })
      return { run: run.run, ...(unwrapRunResult(run) ?? { running: true }) }
    },
  })
}
