/**
 * The MCP tools for restores and deletions. A person must confirm a restore in place or a deletion in the web UI or on the command line.
 */
import type { McpServer } from '@modelcontextprotocol/server'
import { z } from 'zod'
import { requireRole } from '../auth/roles.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { runPagePath } from '../urls.ts'
import { toToolResult, type ToolRun, unwrapRunResult, startAndWait, resolveSourceName, type McpContext } from './tool-helpers.ts'

const requestFields = {
  success: z.boolean(),
  run: z.string(),
  running: z.boolean().optional(),
  pending: z
    .object({ why: z.string(), confirm_on_page: z.string().optional(), confirm_by_command: z.string() })
    .optional()
    .describe('a person has to confirm it first; tell them'),
}

export function addDestructiveTools(server: McpServer, parts: McpContext): void {
  const { config, person, pageUrl } = parts

  /** A run that failed for lack of confirmation serves as the pending request. Its page offers the confirmation button. */
  const toPendingConfirmation = ({ run, failure }: ToolRun<unknown>) =>
    failure?.code === 'CONFIRM_MISMATCH' && {
      pending: {
        why: failure.message,
        ...(pageUrl !== undefined && { confirm_on_page: `${pageUrl}${runPagePath(run)}` }),
        confirm_by_command: failure.next,
      },
    }

  server.registerTool(
    'backup.restore',
    {
      description:
        'Restore a backup. With new_instance or target_path: to a new instance, at once. Without: in place of the live system, which a person confirms first; a safety backup is taken',
      inputSchema: z.object({
        source: z.string().optional(),
        backup_id: z.string(),
        new_instance: z
          .boolean()
          .default(false)
          .describe('to a new instance, at a place that Holdfast chooses; the live system is not touched'),
        target_path: z.string().optional().describe('the same, in this folder, for sources that restore to one'),
      }),
      outputSchema: z.object({
        ...requestFields,
        restored_from: z.string().optional(),
        safety_backup_id: z.string().optional(),
        connect: z.string().optional().describe('how to connect to the new instance'),
      }),
      annotations: { destructiveHint: true },
    },
    ({ source, backup_id: recoveryPoint, new_instance: isNew, target_path: into }) =>
      toToolResult(async () => {
        requireRole(person, 'operator', 'restore')
        const place =
          into !== undefined ? ({ target: 'new-instance', into } as const) : ({ target: isNew ? 'new-instance' : 'in-place' } as const)
        const run = await startAndWait(parts, 'restore', {
          source: resolveSourceName(config, source),
          recoveryPoint,
          requestedBy: person.name,
          ...place,
        })
        const pending = toPendingConfirmation(run)
        if (pending) return { success: false, run: run.run, ...pending }
        const result = unwrapRunResult(run)
        if (!result) return { success: false, run: run.run, running: true }
        const { id, safetyBackup, connect, connection } = result
        const how = connect ?? (connection === undefined ? undefined : `psql ${quoteShellArg(connection)}`)
        return {
          ...{ success: true, run: run.run, restored_from: id },
          ...(safetyBackup !== undefined && { safety_backup_id: safetyBackup }),
          ...(how !== undefined && { connect: how }),
        }
      }),
  )

  server.registerTool(
    'backup.delete',
    {
      description: 'Ask for a backup to be deleted. A person confirms it',
      inputSchema: z.object({ source: z.string().optional(), backup_id: z.string() }),
      outputSchema: z.object({ ...requestFields, deleted_backup_id: z.string().optional() }),
      annotations: { destructiveHint: true },
    },
    ({ source, backup_id: recoveryPoint }) =>
      toToolResult(async () => {
        requireRole(person, 'operator', 'ask for a deletion')
        const name = resolveSourceName(config, source)
        // The empty `confirm` makes the run fail with CONFIRM_MISMATCH, which creates the pending request.
        const run = await startAndWait(parts, 'deleteRecoveryPoint', { source: name, recoveryPoint, confirm: '', requestedBy: person.name })
        const pending = toPendingConfirmation(run)
        if (!pending) {
          unwrapRunResult(run)
          return { success: false, run: run.run, running: true }
        }
        pending.pending.confirm_by_command = `holdfast point delete ${name} ${quoteShellArg(recoveryPoint)} --confirm ${quoteShellArg(recoveryPoint)}`
        return { success: false, run: run.run, ...pending }
      }),
  )
}
