/** The MCP tools that create, verify and list backups. Tool and field names follow an external specification (Meridian's plan). */
import type { McpServer } from '@modelcontextprotocol/server'
import { z } from 'zod'
import { requireRole } from '../auth/roles.ts'
import type { BackupResult } from '../../contract/results.ts'
import { POINT_KINDS } from '../../contract/constants.ts'
import { newestFirst } from '../../core/select-point.ts'
import { omissionSchema } from '../../core/records.ts'
import { listRecoveryPoints, readOmissions } from '../../status/points.ts'
import { computeSourceStats } from '../../status/source-stats.ts'
import { resolveSourceName, startAndWait, toToolResult, unwrapRunResult, type McpContext } from './tool-helpers.ts'

const sourceParameter = z.string().optional().describe('which source; needed where there are several')
const runFields = { run: z.string(), running: z.boolean().optional().describe('still under way: ask recovery.status for the run') }
const backupResultSchema = z.object({
  ...runFields,
  backup_id: z.string().optional(),
  created_at: z.string().optional(),
  size_bytes: z.number().optional(),
  file_count: z.number().optional(),
  verified: z.boolean().optional(),
  warnings: z.array(z.string()).optional(),
  omissions: z.array(omissionSchema).optional().describe('data of the source that the backup does not contain; tell the user'),
})

export function addBackupTools(server: McpServer, parts: McpContext): void {
  const { config, services, person } = parts

  const take = (name: string | undefined, more: { kind: 'manual' | 'scheduled' | 'pre_migration'; [key: string]: unknown }) =>
    toToolResult(async () => {
      requireRole(person, 'operator', 'take a backup')
      const run = await startAndWait(parts, 'backup', { ...more, source: resolveSourceName(config, name), verify: 'full' })
      const result = unwrapRunResult(run)
      return { run: run.run, ...(result ? await describe(result) : { running: true }) }
    })

  const describe = async ({ source: name, id, sizeBytes, verification, warnings, omissions = [] }: BackupResult) => {
    const point = (await listRecoveryPoints(services, config, name)).points.find((one) => one.id === id)
    const known = point && { created_at: point.createdAt, file_count: point.fileCount }
    const problems = { ...(warnings.length > 0 && { warnings }), ...(omissions.length > 0 && { omissions }) }
    return { backup_id: id, size_bytes: sizeBytes, verified: verification?.ok === true, ...known, ...problems }
  }

  server.registerTool(
    'backup.create',
    {
      description: 'Take a backup now, and verify it by restoring it to a private instance',
      inputSchema: z.object({
        source: sourceParameter,
        description: z.string().max(1000).optional(),
        tags: z.array(z.string().max(100)).max(20).optional(),
      }),
      outputSchema: backupResultSchema,
    },
    ({ source: name, ...details }) => take(name, { kind: 'manual', ...details }),
  )
  server.registerTool(
    'backup.create_scheduled',
    {
      description: 'Take a backup as a schedule does',
      inputSchema: z.object({ source: sourceParameter }),
      outputSchema: backupResultSchema,
    },
    ({ source: name }) => take(name, { kind: 'scheduled' }),
  )
  server.registerTool(
    'backup.create_pre_migration',
    {
      description: 'Take a backup before the schema is migrated: the way back',
      inputSchema: z.object({
        source: sourceParameter,
        schema_version: z.union([z.number(), z.string()]),
        description: z.string().max(1000).optional(),
      }),
      outputSchema: backupResultSchema.extend({ schema_version: z.union([z.number(), z.string()]) }),
    },
    async ({ source: name, schema_version, ...details }) => {
      const done = await take(name, { kind: 'pre_migration', schemaVersion: schema_version, ...details })
      return 'isError' in done ? done : { structuredContent: { ...done.structuredContent, schema_version } }
    },
  )

  server.registerTool(
    'backup.verify',
    {
      description: 'Verify a backup by restoring it to a private instance and comparing it with the source',
      inputSchema: z.object({ source: sourceParameter, backup_id: z.string() }),
      outputSchema: z.object({
        ...runFields,
        verified: z.boolean().optional(),
        verified_at: z.string().optional(),
        checksum_valid: z.boolean().optional(),
        failures: z.array(z.string()).optional(),
      }),
    },
    ({ source: name, backup_id: recoveryPoint }) =>
      toToolResult(async () => {
        requireRole(person, 'operator', 'verify a backup')
        const run = await startAndWait(parts, 'verifyRestore', { source: resolveSourceName(config, name), recoveryPoint })
        const result = unwrapRunResult(run)
        if (!result) return { run: run.run, running: true }
        const { ok, failures } = result
        // A verification restores every artifact and compares its checksum.
        return { run: run.run, verified: ok, verified_at: new Date().toISOString(), checksum_valid: ok, failures }
      }),
  )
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
  omissions: z.array(omissionSchema).optional().describe('data of the source that the backup does not contain'),
})

export function addListTools(server: McpServer, { config, services }: McpContext): void {
  server.registerTool(
    'backup.list',
    {
      description: 'List backups, newest first',
      inputSchema: z.object({
        source: z.string().optional().describe('only those of this source'),
        backup_type: z.enum(POINT_KINDS).optional(),
        verified_only: z.boolean().default(false),
        limit: z.number().int().min(1).max(500).default(50),
      }),
      outputSchema: z.object({ backups: z.array(listedBackupSchema), total_count: z.number() }),
      annotations: { readOnlyHint: true },
    },
    ({ source: name, backup_type, verified_only, limit }) =>
      toToolResult(async () => {
        const { points } = await listRecoveryPoints(services, config, name === undefined ? undefined : resolveSourceName(config, name))
        const wanted = points.filter(
          ({ kind, verified }) => (backup_type === undefined || kind === backup_type) && (verified || !verified_only),
        )
        const backups = wanted.toSorted(newestFirst).slice(0, limit)
        const omissions = await Promise.all(backups.map((point) => (point.omitted ? readOmissions(services, config, point) : undefined)))
        return {
          backups: backups.map(({ id, source: of, kind, createdAt, sizeBytes, fileCount, verified, description }, index) => ({
            ...{ id, source: of, backup_type: kind, created_at: createdAt, size_bytes: sizeBytes, file_count: fileCount, verified },
            ...(description !== undefined && { description }),
            ...(omissions[index] && { omissions: omissions[index] }),
          })),
          total_count: wanted.length,
        }
      }),
  )

  server.registerTool(
    'backup.get_stats',
    {
      description: 'Count the backups of a source by type, with their size and how many are verified',
      inputSchema: z.object({ source: z.string().optional().describe('needed where there are several') }),
      outputSchema: z.looseObject({
        total_backups: z.number(),
        total_size_bytes: z.number(),
        verified_count: z.number(),
        unverified_count: z.number(),
      }),
      annotations: { readOnlyHint: true },
    },
    ({ source: name }) =>
      toToolResult(async () => {
        const found = resolveSourceName(config, name)
        const { points } = await listRecoveryPoints(services, config, found)
        return { ...computeSourceStats(points, config.sources[found]) }
      }),
  )
}
