/** The tools that say which recovery points there are, with the names and fields of Meridian's plan. */
import type { McpServer } from '@modelcontextprotocol/server'
import { z } from 'zod'
import { omissionSchema } from '../core/records.ts'
import { POINT_KINDS } from '../contract/vocabulary.ts'
import { newestFirst } from '../core/points.ts'
import { readOmissions, listRecoveryPoints } from '../state/points.ts'
import { computeSourceStats } from '../state/source-stats.ts'
import { toToolResult, resolveSourceName } from './answer.ts'
import type { McpContext } from './server.ts'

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
        const wanted = points.filter(({ kind, good }) => (backup_type === undefined || kind === backup_type) && (good || !verified_only))
        const backups = wanted.toSorted(newestFirst).slice(0, limit)
        const omissions = await Promise.all(backups.map((point) => (point.omitted ? readOmissions(services, config, point) : undefined)))
        return {
          backups: backups.map(({ id, source: of, kind, createdAt, sizeBytes, fileCount, good, description }, index) => ({
            ...{ id, source: of, backup_type: kind, created_at: createdAt, size_bytes: sizeBytes, file_count: fileCount, verified: good },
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
