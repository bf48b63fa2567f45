/**
 * Quickstart step 7: a rehearsal fails a clone of the database over and back. It runs in the background from the end of
 * the backups.
 */
import { listDrillProblems } from '../../src/contract/drills.ts'
import { reportPagePath } from '../../src/contract/urls.ts'
import { type QuickstartSession, runWorkflow } from './session.ts'

/**
 * Starts the rehearsal, unless it is already running, and returns its result. It takes no lock, so other steps can run
 * meanwhile.
 */
export function startRehearsal(session: QuickstartSession) {
  if (!session.rehearsal) {
    session.say('rehearsing a failover on a clone of shop, in the background')
    const input = {
      scope: 'rehearsal',
      subject: 'shop',
      requestedBy: 'quickstart',
      reason: 'practise before the real crash',
    } as const
    session.rehearsal = runWorkflow(session, 'drill', input)
    // `finishRehearsal` reports a failure.
    session.rehearsal.catch(() => {})
  }
  return session.rehearsal
}

/** Waits for the rehearsal, and returns its figures and the address of its report. Throws unless it has passed. */
export async function finishRehearsal(session: QuickstartSession): Promise<string> {
  const result = await startRehearsal(session)
  const { verdict, checks, recoveries, runId } = result
  const reportUrl = `${session.pageUrl}${reportPagePath(runId)}`
  session.report.rehearsal = { verdict, reportUrl }
  if (verdict !== 'passed')
    throw new Error(`the rehearsal ${verdict}: ${listDrillProblems(result).join('; ')}; report at ${reportUrl}`)
  const page = await fetch(reportUrl)
  if (!page.ok) throw new Error(`the report at ${reportUrl} answers with status ${page.status}`)
  const outages = recoveries.map(({ measurement }) => `${measurement.rto.seconds?.toFixed(1)} s`).join(' and ')
  return `a clone failed over and back with outages of ${outages}, and passed ${checks.length} checks; report at ${reportUrl}`
}
