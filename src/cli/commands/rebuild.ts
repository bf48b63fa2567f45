/** rebuild: a projection built anew from its events, by the application that owns it. */
import type { Command } from 'commander'
import { HoldfastError } from '../../core/errors.ts'
import { collectRepeated, byOption, DETACH_OPTION } from '../context.ts'
import type { ActionWrapper } from '../program.ts'
import { runWorkflow } from '../run-workflow.ts'

interface RebuildOptions {
  set?: string[]
  by: string
  detach: boolean
}

/** Registers `rebuild`, which asks an application to rebuild a projection from its events. */
export function addRebuildCommand(program: Command, action: ActionWrapper): void {
  program
    .command('rebuild <projection>')
    .description('rebuild a projection through the admin API of its application')
    .option('--set <key=value>', 'override a value of the configured body, like from_sequence=0; repeatable', collectRepeated)
    .addOption(byOption())
    .option(...DETACH_OPTION)
    .action(
      action(async (context, projection: string, { set = [], by, detach }: RebuildOptions) => {
        const parameters = Object.fromEntries(set.map(parseParameter))
        const input = { projection, parameters, requestedBy: by }
        const { workflowId, result } = await runWorkflow(context, 'rebuildProjection', input, { detach })
        context.output.result(result ?? { workflowId }, [result ? `rebuilt ${projection}: ${JSON.stringify(result.said)}` : workflowId])
      }),
    )
}

/** Parses `name=value`. The value is read as JSON if possible, and as a string otherwise. */
function parseParameter(text: string): [string, unknown] {
  const at = text.indexOf('=')
  if (at < 1)
    throw new HoldfastError('INPUT_INVALID', `"${text}" is not a parameter`, {
      object: '--set',
      next: 'write name=value, like --set from_sequence=0',
    })
  const value = text.slice(at + 1)
  try {
    return [text.slice(0, at), JSON.parse(value)]
  } catch {
    return [text.slice(0, at), value]
  }
}
