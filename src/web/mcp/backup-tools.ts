/**
 * The MCP tools that create, verify and list backups. Tool and field names follow an external specification (the backup
 * plan of the Meridian project).
 */
import { z } from 'zod'
import { POINT_KINDS } from '../../contract/queues-and-roles.ts'
import type { WorkflowInput } from '../../contract/inputs.ts'
import { omissionSchema } from '../../core/records/schemas.ts'
import { newestFirst } from '../../core/points/selection-rules.ts'
import { formatWarning } from '../../core/warnings.ts'
import { describeFork } from '../../core/points/forked-history.ts'
import { listPointsWithForks } from '../../history/archived-timelines.ts'
import { listRecoveryPoints, readOmissions } from '../../history/list-points.ts'
import { computeSourceStats } from '../../monitoring/status/growth-stats.ts'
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

const descriptionParameter = z.string().max(1000).optional()
const schemaVersionParameter = z.union([z.number(), z.string()])
const runFields = {
  run: z.string(),
  running: z.boolean().optional().describe('still in progress: ask recovery.status for the run'),
}
const backupResultSchema = z.object({
  ...runFields,
  backup_id: z.string().optional(),
  created_at: z.string().optional(),
  size_bytes: z.number().optional(),
  file_count: z.number().optional(),
  verified: z.boolean().optional(),
  warnings: z.array(z.string()).optional(),
  omissions: z
    .array(omissionSchema)
    .optional()
    .describe('data of the source that the backup does not contain; tell the user'),
})

/** Registers the tools that create and verify backups. */
export function addBackupTools(addTool: AddTool, context: McpContext): void {
  const backupTool = { output: backupResultSchema, effect: 'operates' } as const
  addTool('backup.create', {
    ...backupTool,
    description: 'Take a backup now, and verify it by restoring it to a private instance',
    input: {
      source: sourceParameter,
      description: descriptionParameter,
      tags: z.array(z.string().max(100)).max(20).optional(),
    },
    handle: (input) => takeBackup(context, { kind: 'manual', ...input }),
  })
  addTool('backup.create_scheduled', {
    ...backupTool,
    description: 'Take a backup as a schedule does',
    input: { source: sourceParameter },
    handle: (input) => takeBackup(context, { kind: 'scheduled', ...input }),
  })
  addTool('backup.create_pre_migration', {
    ...backupTool,
    description: 'Take a backup before a schema migration, so that it can be rolled back',
    input: { source: sourceParameter, schema_version: schemaVersionParameter, description: descriptionParameter },
    output: backupResultSchema.extend({ schema_version: schemaVersionParameter }),
    handle: async ({ schema_version, ...input }) => ({
      ...(await takeBackup(context, { kind: 'pre_migration', schemaVersion: schema_version, ...input })),
      schema_version,
    }),
  })
  addTool('backup.verify', {
    description: 'Verify a backup by restoring it to a private instance and comparing it with the source',
    input: { source: backupSourceParameter, backup_id: z.string() },
    output: z.object({
      ...runFields,
      verified: z.boolean().optional(),
      verified_at: z.string().optional(),
      checksum_valid: z.boolean().optional().describe('absent if the comparison of the checksums has not finished'),
      failures: z.array(z.string()).optional(),
    }),
    effect: 'operates',
    handle: async ({ source, backup_id }) =>
      verifyBackup(context, await resolveBackupSource(context, source, backup_id), backup_id),
  })
}

async function takeBackup(context: McpContext, input: Partial<WorkflowInput<'backup'>>) {
  const { config, services } = context
  const source = resolveSourceName(config, input.source)
  const run = await startAndWait(context, 'backup', { ...input, source, verify: 'full' })
  const result = unwrapRunResult(run)
  if (!result) return { run: run.run, running: true }
  const { id, sizeBytes, verification, warnings, omissions } = result
  const point = (await listRecoveryPoints(services, config, source)).points.find((candidate) => candidate.id === id)
  return {
    run: run.run,
    backup_id: id,
    size_bytes: sizeBytes,
    verified: verification?.ok === true,
    created_at: point?.createdAt,
    file_count: point?.fileCount,
    warnings: warnings.length > 0 ? warnings.map(formatWarning) : undefined,
    omissions: omissions?.length ? omissions : undefined,
  }
}

async function verifyBackup(context: McpContext, source: string, recoveryPoint: string) {
  const timeout = AbortSignal.timeout(MAX_WAIT_MS)
  const run = await startAndWait(context, 'verifyRestore', { source, recoveryPoint }, timeout)
  const result = unwrapRunResult(run)
  if (!result) return { run: run.run, running: true }
  // A restore reads only the artifacts that it needs. The depth `read` compares the checksums of all artifacts.
  const read = unwrapRunResult(
    await startAndWait(context, 'verifyRestore', { source, recoveryPoint: result.id, depth: 'read' }, timeout),
  )
  return {
    run: run.run,
    verified: result.ok,
    verified_at: new Date().toISOString(),
    checksum_valid: read?.ok,
    failures: result.failures,
  }
}

const listedBackupSchema = z.object({
  id: z.string(),
  source: z.string(),
  backup_type: z.string(),
  created_at: z.string(),
  size_bytes: z.number(),
  file_count: z.number(),
  verified: z.boolean(),
  description: z.string().optional(),
  warning: z.string().optional().describe('why the backup is outside the current history of its source'),
  omissions: z.array(omissionSchema).optional().describe('data of the source that the backup does not contain'),
})

/** Registers the tools that list and count backups. */
export function addListTools(addTool: AddTool, context: McpContext): void {
  const { config, services } = context
  addTool('backup.list', {
    description: 'List backups, newest first',
    input: {
      source: z.string().optional().describe('only the backups of this source'),
      backup_type: z.enum(POINT_KINDS).optional(),
      verified_only: z.boolean().default(false),
      limit: z.number().int().min(1).max(500).default(50),
    },
    output: z.object({ backups: z.array(listedBackupSchema), total_count: z.number() }),
    effect: 'reads',
    async handle({ source, backup_type, verified_only, limit }) {
      const { points } = await listPointsWithForks(
        context,
        source === undefined ? undefined : resolveSourceName(config, source),
      )
      const matching = points.filter(
        ({ kind, verified }) => (!backup_type || kind === backup_type) && (verified || !verified_only),
      )
      const newest = matching.toSorted(newestFirst).slice(0, limit)
      const backups = newest.map(async (point) => {
        const {
          id,
          source,
          kind: backup_type,
          createdAt: created_at,
          sizeBytes: size_bytes,
          fileCount: file_count,
          verified,
        } = point
        const omissions = point.omitted ? await readOmissions(services, config, point) : undefined
        return {
          id,
          source,
          backup_type,
          created_at,
          size_bytes,
          file_count,
          verified,
          description: point.description,
          warning: describeFork(point),
          omissions,
        }
      })
      return { backups: await Promise.all(backups), total_count: matching.length }
    },
  })
  addTool('backup.get_stats', {
    description: 'Count the backups of a source by type, with their size and how many are verified',
    input: { source: sourceParameter },
    output: z.looseObject({
      total_backups: z.number(),
      total_size_bytes: z.number(),
      verified_count: z.number(),
      unverified_count: z.number(),
    }),
    effect: 'reads',
    async handle(input) {
      const source = resolveSourceName(config, input.source)
      const { points } = await listRecoveryPoints(services, config, source)
      return computeSourceStats(points, config.sources[source])
    },
  })
}
