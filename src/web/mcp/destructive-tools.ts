/**
 * The MCP tools for restores and deletions. A person must confirm a restore in place or a deletion in the web UI or on
 * the command line.
 */
import { z } from 'zod'
import { quoteShellArg } from '../../core/shell.ts'
import { formatConfirmCommand, formatDecision } from '../../results/format-decision.ts'
import { runPagePath } from '../../contract/urls.ts'
import {
  type AddTool,
  type McpContext,
  resolveBackupSource,
  backupSourceParameter,
  startAndWait,
  type ToolRun,
  unwrapRunResult,
} from './tool-helpers.ts'

const requestFields = {
  success: z.boolean(),
  run: z.string(),
  running: z.boolean().optional(),
  pending: z
    .object({
      reason: z.string(),
      expires_at: z.string(),
      confirm_on_page: z.string().optional(),
      confirm_by_command: z.string(),
    })
    .optional()
    .describe('a person must confirm the request first; tell the user'),
}

const reasonParameter = z.string().min(1).optional().describe('why you ask; shown to the person who confirms')

/** Registers `backup.restore` and `backup.delete`. */
export function addDestructiveTools(addTool: AddTool, context: McpContext): void {
  const { person, pageUrl } = context

  /**
   * If a run waits for a person's confirmation, returns an MCP tool result with the preview, the web page and the
   * command.
   */
  function toPendingRequest({ run, decision }: ToolRun<unknown>) {
    if (!decision) return undefined
    const pending = {
      reason: formatDecision(decision).join('\n'),
      expires_at: decision.expiresAt,
      confirm_on_page: pageUrl && `${pageUrl}${runPagePath(run)}`,
      confirm_by_command: formatConfirmCommand(run),
    }
    return { success: false, run, pending }
  }

  addTool('backup.restore', {
    description:
      'Restore a backup. With new_instance or target_path, it restores to a new instance immediately. Otherwise it replaces the live system, after a person has confirmed it and a safety backup was taken',
    input: {
      source: backupSourceParameter,
      backup_id: z.string(),
      reason: reasonParameter,
      new_instance: z
        .boolean()
        .default(false)
        .describe('restore to a new instance, and leave the live system unchanged'),
      target_path: z
        .string()
        .optional()
        .describe('restore to a new instance in this folder, if the source supports it'),
    },
    output: z.object({
      ...requestFields,
      restored_from: z.string().optional(),
      safety_backup_id: z.string().optional(),
      connect: z.string().optional().describe('how to connect to the new instance'),
    }),
    effect: 'requests-loss',
    async handle({ source: name, backup_id: recoveryPoint, reason, new_instance, target_path: into }) {
      const source = await resolveBackupSource(context, name, recoveryPoint)
      const inPlace = !new_instance && into === undefined
      const run = await startAndWait(context, 'restore', {
        source,
        recoveryPoint,
        requestedBy: person.name,
        reason,
        inPlace,
        into,
      })
      const pending = toPendingRequest(run)
      if (pending) return pending
      const result = unwrapRunResult(run)
      if (!result) return { success: false, run: run.run, running: true }
      const connect = result.connect ?? (result.connection && `psql ${quoteShellArg(result.connection)}`)
      return { success: true, run: run.run, restored_from: result.id, safety_backup_id: result.safetyBackup, connect }
    },
  })

  addTool('backup.delete', {
    description: 'Request the deletion of a backup. A person must confirm it',
    input: { source: backupSourceParameter, backup_id: z.string(), reason: reasonParameter },
    output: z.object({ ...requestFields, deleted_backup_id: z.string().optional() }),
    effect: 'requests-loss',
    async handle({ source: name, backup_id: recoveryPoint, reason }) {
      const source = await resolveBackupSource(context, name, recoveryPoint)
      const run = await startAndWait(context, 'deleteRecoveryPoint', {
        source,
        recoveryPoint,
        requestedBy: person.name,
        reason,
      })
      const pending = toPendingRequest(run)
      if (pending) return pending
      unwrapRunResult(run)
      return { success: false, run: run.run, running: true }
    },
  })
}
