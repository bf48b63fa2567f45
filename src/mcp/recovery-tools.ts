/** The read-only MCP tools that report status, plan a recovery, compare backups and check failover readiness. */
import type { McpServer } from '@modelcontextprotocol/server'
import { z } from 'zod'
import { requireRole } from '../access/roles.ts'
import { named } from '../config/named.ts'
import { HoldfastError } from '../core/errors.ts'
import { describeRun } from '../runs/describe.ts'
import { differenceBetween } from '../state/difference.ts'
import { surveyPlaces } from '../state/points.ts'
import { recoveryPlan } from '../state/recovery-plan.ts'
import { answered, resultOf, runFor, sourceFor } from './answer.ts'
import type { AgentParts } from './server.ts'

const anything = z.looseObject({})
const source = z.string().optional().describe('which source; needed where there are several')

export function addRecoveryTools(server: McpServer, parts: AgentParts): void {
  const { config, services, person } = parts

  server.registerTool(
    'recovery.status',
    {
      description: 'Say whether each source can be recovered, to which moment, and what is wrong; or how one run stands',
      inputSchema: z.object({
        source: z.string().optional(),
        run: z.string().optional().describe('the id of a run that another tool gave'),
      }),
      outputSchema: anything,
      annotations: { readOnlyHint: true },
    },
    ({ source: name, run }) =>
      answered(async () => {
        if (run !== undefined) return { ...(await describeRun(await parts.client(), run)) }
        const { at, health, reasons, sources, groups, waiting, problems } = await parts.overview()
        const wanted = name === undefined ? undefined : sourceFor(config, name)
        // Omit `days` and `sizes`, which only feed the charts of the web UI.
        const shown = sources.filter((one) => wanted === undefined || one.source === wanted).map(({ days: _, sizes: __, ...rest }) => rest)
        return { at, health, reasons, sources: shown, groups, waiting, problems }
      }),
  )

  server.registerTool(
    'recovery.plan',
    {
      description: 'Say what a restore to a moment would take and lose. Nothing is restored',
      inputSchema: z.object({ source, moment: z.iso.datetime({ offset: true }).describe('like 2026-01-15T12:00:00Z') }),
      outputSchema: anything,
      annotations: { readOnlyHint: true },
    },
    ({ source: wanted, moment }) =>
      answered(async () => {
        const name = sourceFor(config, wanted)
        const [{ points }, { sources }] = await Promise.all([surveyPlaces(services, config, name), parts.overview()])
        const windows = await (await services.repositoryDriver(name)).window?.()
        const restoreSeconds = sources.find((one) => one.source === name)?.restoreSeconds
        const plan = recoveryPlan({ source: name, points, windows, restoreSeconds }, moment)
        if (plan) return { ...plan }
        throw new HoldfastError('TARGET_OUT_OF_RANGE', `${name} has no recovery point from before ${moment}`, {
          next: 'ask for a later moment: backup.list shows what there is',
        })
      }),
  )

  server.registerTool(
    'backup.diff',
    {
      description: 'Compare two backups of a source: files, sizes and row counts that changed',
      inputSchema: z.object({ source, backup_id_a: z.string(), backup_id_b: z.string() }),
      outputSchema: anything,
      annotations: { readOnlyHint: true },
    },
    ({ source: name, backup_id_a, backup_id_b }) =>
      answered(async () => ({
        ...(await differenceBetween(services, config, { source: sourceFor(config, name) }, [backup_id_a, backup_id_b])),
      })),
  )

  server.registerTool(
    'failover.readiness',
    {
      description: 'Run every check of a failover, without acting',
      inputSchema: z.object({ group: z.string() }),
      outputSchema: anything,
      annotations: { readOnlyHint: true },
    },
    ({ group }) =>
      answered(async () => {
        requireRole(person, 'operator', 'run the checks')
        named('failover group', config.failoverGroups, group)
        const run = await runFor(parts, 'evaluateReadiness', { group })
        return { run: run.run, ...(resultOf(run) ?? { running: true }) }
      }),
  )
}
