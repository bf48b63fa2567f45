/** Implements `instance copy-back --sql`. The script has rows, so it comes from the worker's disk, not through Temporal. */
import { constants } from 'node:fs'
import { access, copyFile } from 'node:fs/promises'
import { dirname } from 'node:path'
import { errors, messageOf } from '../core/errors.ts'
import { quoteShellArg } from '../core/shell.ts'
import { toWarnings } from '../core/warnings.ts'
import { formatWarnings, formatWorkflowResult } from '../results/format-result.ts'
import { pathExists } from '../util/filesystem/missing-files.ts'
import type { CommandContext } from './context.ts'
import { runWorkflow } from './follow.ts'

/**
 * Has a worker write the script, and copies it to `file`, which only its owner can read. If this process cannot read
 * the worker's disk, it prints the path there, and the command ends as degraded.
 *
 * @param input - The input of the workflow `copyBack`.
 * @throws INPUT_INVALID if `file` exists, or its folder is not writable.
 */
export async function saveRepairScript(context: CommandContext, input: object, file: string): Promise<void> {
  const refuse = (reason: string) =>
    errors.inputInvalid(`Cannot write the script to ${file}: ${reason}`, {
      object: file,
      next: 'pass --sql the name of a new file in a writable folder',
    })
  if (await pathExists(file)) throw refuse('it exists already')
  await access(dirname(file), constants.W_OK).catch((error: unknown) => Promise.reject(refuse(messageOf(error))))

  const result = await runWorkflow(context, 'copyBack', { ...input, sql: true, review: false })
  const failure = await copyFile(result.scriptPath ?? '', file, constants.COPYFILE_EXCL).then(
    () => undefined,
    messageOf,
  )
  if (failure !== undefined) {
    const message = `${file} was not written, so fetch the script from the worker before the instance expires: ${failure}`
    const degraded = { ...result, warnings: [...result.warnings, ...toWarnings('step-failed', message)] }
    context.output.result(degraded, formatWorkflowResult('copyBack', degraded))
    context.isDegraded = true
    return
  }
  context.output.result({ ...result, file }, [
    `wrote the repair to ${file}; the live database was not changed`,
    ...formatWarnings(result.warnings),
    ...(result.notes ?? []),
    'the script has restored rows in plain text, and takes no safety backup',
    `to apply it, as the owner of the tables: psql -X -f ${quoteShellArg(file)} DATABASE_URL`,
  ])
}
