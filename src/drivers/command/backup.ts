/**
 * Runs the preflight and the backup of a `command` source. The output of the `backup` command is stored only if the
 * command exits with code 0.
 */
import { errors } from '../../core/errors.ts'
import type { Artifact, Inventory } from '../../core/records/schemas.ts'
import { startChain } from '../../util/process/pipeline.ts'
import { requireProgram } from '../../util/process/command.ts'
import type { BackupJob, PreflightResult } from '../../driver-kit/job.ts'
import type { BackupOutput } from '../../core/records/driver-results.ts'
import { toWarnings } from '../../core/warnings.ts'
import { requiredCheck } from '../../driver-kit/checks.ts'
import type { CommandSourceConfig } from './config.ts'
import { ANY_EXIT_CODE, type CommandJob, parseCounts, runCommand, withStreamingCommand } from './runner.ts'

/** `EX_TEMPFAIL` from sysexits.h: a temporary failure that is worth retrying. */
const EX_TEMPFAIL = 75

/** Checks that all configured programs exist, and runs the source's `check` command, if any. */
export async function preflight(job: CommandJob): Promise<PreflightResult> {
  job.onProgress({ phase: 'preflight' })
  const { commands } = job.config
  for (const [program] of Object.values(commands).filter((argv) => argv !== undefined))
    requireProgram({ program: program ?? '' })
  const versions: Record<string, string> = { backup: requireProgram({ program: commands.backup[0] ?? '' }) }
  if (!commands.check) return { versions, estimateBytes: 0, checks: [] }

  const { exitCode, stdout, stderr } = await runCommand(job, commands.check, { target: 'source' }, ANY_EXIT_CODE)
  const output = `${stderr}${stdout}`.trim().slice(-1000)
  if (exitCode === EX_TEMPFAIL)
    throw errors.sourceUnreachable(`Cannot back up ${job.source} now: ${output}`, { object: job.source })
  const lines = stdout.replace(/^\s+|\s+$/gm, '')
  for (const [, name = '', value = ''] of lines.matchAll(/^version (\S+) (.+)$/gm)) versions[name] = value
  const detail = exitCode === 0 ? 'exits with 0' : `exits with ${exitCode}: ${output}`
  return {
    versions,
    estimateBytes: Number(/^bytes (\d+)$/m.exec(lines)?.[1] ?? 0),
    checks: [requiredCheck('check', exitCode === 0, detail, 'fix the problem that the check command reports')],
  }
}

/**
 * Stores the output of the source's `backup` command. Also records the output of the `counts` command before and after
 * the backup.
 */
export async function backup(job: BackupJob<CommandSourceConfig>): Promise<BackupOutput> {
  const before = await readCounts(job)
  const time = new Date().toISOString()
  job.onProgress({ phase: 'backup' })
  const artifact = await storeOutput(job)
  const after = await readCounts(job)
  const bytes = artifact.plainBytes ?? 0
  const inventory: Inventory = { data: { bytes, digest: artifact.contentBlake3 ?? '' } }
  const warnings = bytes === 0 ? toWarnings('source-empty', 'the backup command printed nothing') : []

  const names = Object.keys({ ...before, ...after })
  if (names.length > 0)
    inventory['counts'] = Object.fromEntries(names.map((name) => [name, before[name] ?? after[name] ?? '']))
  // A count that changed becomes a range, because the backup may contain any value in between.
  const changed = names.filter((name) => before[name] !== after[name])
  if (changed.length > 0) {
    inventory['counts until'] = Object.fromEntries(changed.map((name) => [name, after[name] ?? before[name] ?? '']))
    warnings.push({
      id: 'source-changed',
      message: `these counts changed during the backup, and are compared as a range: ${changed.join(', ')}`,
    })
  }
  const counts = Object.fromEntries(
    Object.entries(before).flatMap(([name, value]) => (/^\d+$/.test(value) ? [[name, Number(value)]] : [])),
  )
  return { artifacts: [artifact], consistency: { time }, inventory, counts, sizeBytes: bytes, fileCount: 1, warnings }
}

async function readCounts(job: BackupJob<CommandSourceConfig>): Promise<Record<string, string>> {
  job.onProgress({ phase: 'counts' })
  const { counts } = job.config.commands
  return counts ? parseCounts((await runCommand(job, counts, { target: 'source', point: job.request.id })).stdout) : {}
}

function storeOutput(job: BackupJob<CommandSourceConfig>): Promise<Artifact> {
  return withStreamingCommand(job, 'backup', { target: 'source', point: job.request.id }, async (command, signal) => {
    const chain = startChain([command], { signal })
    try {
      return await job.sink.storeChunked({ part: 'data', role: 'data', required: true, stream: chain.stdout })
    } catch (error) {
      // Prefer the command's error to the upload's error, regardless of which side failed first.
      await chain.stop()
      await chain.done
      throw error
    } finally {
      await chain.stop()
    }
  })
}
