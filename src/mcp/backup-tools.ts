/** The MCP tools that create, verify and list backups. Tool and field names follow an external specification (Meridian's plan). */
import type { McpServer } from '@modelcontextprotocol/server'
import { z } from 'zod'
import { omissionSchema } from '../core/records.ts'
import { requireRole } from '../access/roles.ts'
import type { BackupResult } from '../contract/results.ts'
import { listRecoveryPoints } from '../state/points.ts'
import { toToolResult, unwrapRunResult, startAndWait, resolveSourceName } from './answer.ts'
import type { McpContext } from './server.ts'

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

  const describe = async ({ source: name, id, sizeBytes, proof, warnings, omissions = [] }: BackupResult) => {
    const point = (await listRecoveryPoints(services, config, name)).points.find((one) => one.id === id)
    const known = point && { created_at: point.createdAt, file_count: point.fileCount }
    const problems = { ...(warnings.length > 0 && { warnings }), ...(omissions.length > 0 && { omissions }) }
    return { backup_id: id, size_bytes: sizeBytes, verified: proof?.ok === true, ...known, ...problems }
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
