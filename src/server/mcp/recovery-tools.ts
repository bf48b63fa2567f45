/** The read-only MCP tools that report status, plan a recovery, compare backups and check failover readiness. */
import type { McpServer } from '@modelcontextprotocol/server'
import { z } from 'zod'
import { requireRole } from '../auth/roles.ts'
import { getConfigEntry } from '../../config/lookup.ts'
import { errors } from '../../core/errors.ts'
import { describeRun } from '../../temporal/runs/describe.ts'
import { diffRecoveryPoints, listRecoveryPoints } from '../../status/points.ts'
import { planRecoveryToTime } from '../../status/recovery-plan.ts'
import { toToolResult, unwrapRunResult, startAndWait, resolveSourceName, type McpContext } from './tool-helpers.ts'

const anyObjectSchema = z.looseObject({})
const sourceParameter = z.string().optional().describe('which source; needed where there are several')

export function addRecoveryTools(server: McpServer, parts: McpContext): void {
  const { config, services, person } = parts

  server.registerTool(
    'recovery.status',
    {
      description: 'Say whether each source can be recovered, to which moment, and what is wrong; or how one run stands',
      inputSchema: z.object({
        source: z.string().optional(),
        run: z.string().optional().describe('the id of a run that another tool gave'),
      }),
      outputSchema: anyObjectSchema,
      annotations: { readOnlyHint: true },
    },
    ({ source: name, run }) =>
      toToolResult(async () => {
        if (run !== undefined) return { ...(await describeRun(await parts.client(), run)) }
        const { at, health, reasons, sources, groups, waiting, problems } = await parts.overview()
        const wanted = name === undefined ? undefined : resolveSourceName(config, name)
        // Omit `days` and `sizes`, which only feed the charts of the web UI.
        const shown = sources.filter((one) => wanted === undefined || one.source === wanted).map(({ days: _, sizes: __, ...rest }) => rest)
        return { at, health, reasons, sources: shown, groups, waiting, problems }
      }),
  )

  server.registerTool(
    'recovery.plan',
    {
      description: 'Say what a restore to a moment would take and lose. Nothing is restored',
      inputSchema: z.object({ source: sourceParameter, moment: z.iso.datetime({ offset: true }).describe('like 2026-01-15T12:00:00Z') }),
      outputSchema: anyObjectSchema,
      annotations: { readOnlyHint: true },
    },
    ({ source: wanted, moment }) =>
      toToolResult(async () => {
        const name = resolveSourceName(config, wanted)
        const [{ points }, { sources }] = await Promise.all([listRecoveryPoints(services, config, name), parts.overview()])
        const windows = await (await services.repositoryDriver(name)).pointInTime?.window?.()
        const restoreSeconds = sources.find((one) => one.source === name)?.restoreSeconds
        const plan = planRecoveryToTime({ source: name, points, windows, restoreSeconds }, moment)
        if (plan) return { ...plan }
        throw errors.targetOutOfRange(`${name} has no recovery point from before ${moment}`, {
          next: 'ask for a later moment: backup.list shows what there is',
        })
      }),
  )

  server.registerTool(
    'backup.diff',
    {
      description: 'Compare two backups of a source: files, sizes and row counts that changed',
      inputSchema: z.object({ source: sourceParameter, backup_id_a: z.string(), backup_id_b: z.string() }),
      outputSchema: anyObjectSchema,
      annotations: { readOnlyHint: true },
    },
    ({ source: name, backup_id_a, backup_id_b }) =>
      toToolResult(async () => ({
        ...(await diffRecoveryPoints(services, config, { source: resolveSourceName(config, name) }, [backup_id_a, backup_id_b])),
      })),
  )

  server.registerTool(
    'failover.readiness',
    {
      description: 'Run every check of a failover, without acting',
      inputSchema: z.object({ group: z.string() }),
      outputSchema: anyObjectSchema,
      annotations: { readOnlyHint: true },
    },
    ({ group }) =>
      toToolResult(async () => {
        requireRole(person, 'operator', 'run the checks')
        getConfigEntry('failover group', config.failoverGroups, group)
        const run = await startAndWait(parts, 'evaluateReadiness', { group })
        return { run: run.run, ...(unwrapRunResult(run) ?? { running: true }) }
      }),
  )
}
