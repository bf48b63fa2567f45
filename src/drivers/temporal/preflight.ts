/** Checks, without changing anything, that a namespace can be backed up. */
import { messageOf } from '../../core/errors.ts'
import { run } from '../../process/run.ts'
import type { PreflightResult, SourcePreflightCheck } from '../job.ts'
import { adviceCheck, warningCheck } from '../kit/checks.ts'
import { readNamespace, readSearchAttributes, type TemporalJob, withLiveNamespace } from './namespace.ts'

/** Assumed average size of an uncompressed history. Runs are not measured before the backup. */
const ESTIMATED_HISTORY_BYTES = 5000

export async function preflight(job: TemporalJob): Promise<PreflightResult> {
  job.onProgress({ phase: 'preflight' })
  return withLiveNamespace(job, async (session) => {
    const { namespace } = session
    const cluster = await session.call(({ workflowService }) => workflowService.getClusterInfo({}))
    await readNamespace(session)
    await readSearchAttributes(session)
    const { count } = await session.call(({ workflowService }) => workflowService.countWorkflowExecutions({ namespace }))
    return {
      versions: { temporal: cluster.serverVersion ?? '' },
      estimateBytes: (1 + Number(count)) * ESTIMATED_HISTORY_BYTES,
      checks: [warningCheck('runs', true, `${count} runs in ${namespace}`), await checkTemporalCli(job)],
    }
  })
}

/** Checks for the Temporal CLI. A backup does not need it, but a verification starts its dev server. */
async function checkTemporalCli({ config, signal }: TemporalJob): Promise<SourcePreflightCheck> {
  try {
    const { stdout } = await run({ program: config.programs.temporal, args: ['--version'] }, { signal, timeoutMs: 30_000 })
    return adviceCheck('scratch server', true, stdout.trim())
  } catch (error) {
    if (signal.aborted) throw error
    const next = 'install the Temporal CLI on the worker, or set programs.temporal of the source'
    return adviceCheck('scratch server', false, `backups cannot be verified on this worker: ${messageOf(error)}`, next)
  }
}
