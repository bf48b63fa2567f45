import { HoldfastError } from '../../core/errors.ts'
import { requireProgram } from '../../process/find.ts'
import type { DriverContext, PreflightResult } from '../driver.ts'
import type { CommandRunner } from './call.ts'
import { parseCheckOutput } from './lines.ts'

/** `EX_TEMPFAIL` from sysexits.h: a temporary failure that is worth retrying. */
const EX_TEMPFAIL = 75

/** Checks that all configured programs exist, and runs the source's `check` command, if any. */
export async function preflight(runner: CommandRunner, context: DriverContext): Promise<PreflightResult> {
  context.onProgress({ phase: 'preflight' })
  const { commands } = runner.config
  const programs = Object.entries(commands).flatMap(([step, words]) => (words?.[0] === undefined ? [] : [[step, words[0]] as const]))
  for (const [, program] of programs) requireProgram({ program })
  const checked = await runner.call(
    'check',
    { target: 'live' },
    { signal: context.signal, accept: Array.from({ length: 256 }, (_, code) => code) },
  )
  const output = checked && `${checked.stderr}${checked.stdout}`.trim().slice(-1000)
  if (checked?.exitCode === EX_TEMPFAIL)
    throw new HoldfastError('SOURCE_UNREACHABLE', `Cannot back up ${runner.source} now: ${output}`, { object: runner.source })
  const { versions, bytes } = parseCheckOutput(checked?.stdout ?? '')
  const ok = checked === undefined || checked.exitCode === 0
  return {
    versions: { capture: requireProgram({ program: commands.capture[0] ?? '' }), ...versions },
    estimateBytes: bytes ?? 0,
    findings: checked
      ? [
          {
            name: 'check',
            ok,
            required: true,
            detail: ok ? 'exits with 0' : `exits with ${checked.exitCode}: ${output}`,
            next: 'repair what the check command reports',
          },
        ]
      : [],
  }
}
