/**
 * Runs the preflight and the backup of a `command` source. The backup streams the standard output of `capture`, and succeeds only on exit
 * code 0.
 */
import { errors } from '../../core/errors.ts'
import type { Artifact, Inventory } from '../../core/records.ts'
import { startChain } from '../../process/chain.ts'
import { requireProgram } from '../../process/command.ts'
import { orCancelled } from '../kit/cancelled.ts'
import type { BackupOutput, BackupRequest, PreflightResult } from '../job.ts'
import type { ArtifactSink } from '../../repository/stream/artifact-sink.ts'
import type { DriverContext } from '../../core/progress.ts'
import { type CommandRunner, parseCheckOutput, parseCounts } from './runner.ts'

export async function backUpWithCommand(
  runner: CommandRunner,
  context: DriverContext,
  { id }: BackupRequest,
  sink: ArtifactSink,
): Promise<BackupOutput> {
  const { signal } = context
  const variables = { target: 'live', point: id } as const
  const counts = async () => {
    context.onProgress({ phase: 'counts' })
    return parseCounts((await runner.call('counts', variables, { signal }))?.stdout ?? '')
  }
  try {
    const before = await counts()
    const time = new Date().toISOString()
    context.onProgress({ phase: 'capture' })
    const artifact = await runner.withinTime('capture', signal, (limited) => storeOutput(runner, limited, id, sink))
    const bytes = artifact.plainBytes ?? 0
    const { facts, moved } = toCountRanges(before, await counts())
    return {
      artifacts: [artifact],
      consistency: { time },
      inventory: { data: { bytes, digest: artifact.contentBlake3 ?? '' }, ...facts },
      counts: Object.fromEntries(Object.entries(before).flatMap(([name, value]) => (/^\d+$/.test(value) ? [[name, Number(value)]] : []))),
      sizeBytes: bytes,
      fileCount: 1,
      warnings: [
        ...(bytes === 0 ? ['the capture command printed nothing'] : []),
        ...(moved.length > 0 ? [`these numbers changed during the backup, and are compared as a range: ${moved.join(', ')}`] : []),
      ],
    }
  } catch (error) {
    throw orCancelled(error, signal, `the capture of ${runner.source}`, runner.source)
  }
}

async function storeOutput(runner: CommandRunner, signal: AbortSignal, id: string, sink: ArtifactSink): Promise<Artifact> {
  const command = await runner.command('capture', { target: 'live', point: id })
  if (!command) throw errors.configInvalid(`Cannot back up ${runner.source}: it has no capture command`, { object: runner.source })
  const chain = startChain([command], { signal })
  try {
    return await sink.storeStream({ part: 'data', role: 'data', required: true, stream: chain.stdout })
  } catch (error) {
    // Prefer the command's error to the upload's error, regardless of which side failed first.
    await chain.stop()
    throw (
      (await chain.done.then(
        () => undefined,
        (failed: unknown) => failed,
      )) ?? error
    )
  } finally {
    await chain.stop()
  }
}

/**
 * Records the counts from before and after the backup. A count that changed becomes a range, because the backup may contain any value in
 * between.
 */
function toCountRanges(before: Record<string, string>, after: Record<string, string>): { facts: Inventory; moved: string[] } {
  const names = Object.keys({ ...before, ...after })
  if (names.length === 0) return { facts: {}, moved: [] }
  const moved = names.filter((name) => before[name] !== after[name])
  const counts = Object.fromEntries(names.map((name) => [name, before[name] ?? after[name] ?? '']))
  const until = Object.fromEntries(moved.map((name) => [name, after[name] ?? before[name] ?? '']))
  return { facts: { counts, ...(moved.length > 0 && { 'counts until': until }) }, moved }
}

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
    throw errors.sourceUnreachable(`Cannot back up ${runner.source} now: ${output}`, { object: runner.source })
  const { versions, bytes } = parseCheckOutput(checked?.stdout ?? '')
  const ok = checked === undefined || checked.exitCode === 0
  return {
    versions: { capture: requireProgram({ program: commands.capture[0] ?? '' }), ...versions },
    estimateBytes: bytes ?? 0,
    checks: checked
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
