/** Checks, without changing anything, that a namespace can be backed up. */
import { messageOf } from '../../core/errors.ts'
import { run } from '../../process/run.ts'
import type { PreflightResult } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { TemporalSourceConfig } from './config.ts'
import { type NamespaceEndpoint, withNamespaceSession } from '../../temporal/namespace-session.ts'
import { readSearchAttributes, readNamespace } from './namespace.ts'

type PreflightCheck = PreflightResult['checks'][number]

/** Assumed average size of an uncompressed history. Runs are not measured before the backup. */
const ESTIMATED_HISTORY_BYTES = 5000

export async function preflight(config: TemporalSourceConfig, place: NamespaceEndpoint, context: DriverContext): Promise<PreflightResult> {
  context.onProgress({ phase: 'preflight' })
  return withNamespaceSession(place, context.signal, async (session) => {
    const { namespace } = session
    const cluster = await session.ask(({ workflowService }) => workflowService.getClusterInfo({}))
    await readNamespace(session)
    await readSearchAttributes(session)
    const { count } = await session.ask(({ workflowService }) => workflowService.countWorkflowExecutions({ namespace }))
    return {
      versions: { temporal: cluster.serverVersion ?? '' },
      estimateBytes: (1 + Number(count)) * ESTIMATED_HISTORY_BYTES,
      checks: [
        { name: 'runs', ok: true, required: false, detail: `${count} runs in ${namespace}` },
        await checkTemporalCli(config, context.signal),
      ],
    }
  })
}

/** Checks for the Temporal CLI. A backup does not need it, but a verification starts its dev server. */
async function checkTemporalCli({ programs: { temporal } }: TemporalSourceConfig, signal: AbortSignal): Promise<PreflightCheck> {
  const next = 'install the Temporal CLI on the worker, or set programs.temporal of the source'
  const check = (ok: boolean, detail: string): PreflightCheck => ({
    name: 'scratch server',
    ok,
    required: false,
    report: 'note',
    detail,
    next,
  })
  try {
    const { stdout } = await run({ program: temporal, args: ['--version'] }, { signal, timeoutMs: 30_000 })
    return check(true, stdout.trim())
  } catch (error) {
    if (signal.aborted) throw error
    return check(false, `backups cannot be verified on this worker: ${messageOf(error)}`)
  }
}
