/** Questions of a user's own about a point. A failure to ask one is its answer. */
import { messageOf } from '../../core/errors.ts'
import type { VerificationCheck, Manifest } from '../../core/records.ts'
import type { DriverContext, RestoredInstance, UserDefinedCheck } from '../driver.ts'
import type { NamespaceSession } from '../../temporal/namespace-session.ts'
import { readIndexLines } from './read-bundle.ts'
import { runReplayCheck, type ReplayCheck } from './replay.ts'
import { findSchedule } from './schedules.ts'

interface UserCheckContext {
  session: NamespaceSession
  context: DriverContext
  manifest: Manifest
  target: RestoredInstance
}

export const isReplayCheck = (assertion: UserDefinedCheck): boolean => 'replay' in assertion

/** Runs a check from the source's configuration. An error counts as a failed check, unless the activity was cancelled. */
export async function runUserCheck(job: UserCheckContext, assertion: UserDefinedCheck): Promise<VerificationCheck> {
  const { name } = assertion
  try {
    if ('replay' in assertion) return { name, ...(await runReplayCheck(job, assertion['replay'] as ReplayCheck)) }
    if ('schedule' in assertion) return { name, ...(await checkScheduleExists(job, String(assertion['schedule']))) }
    return { name, ...(await checkRunCount(job, assertion as unknown as RunCountCheck)) }
  } catch (error) {
    if (job.context.signal.aborted) throw error
    return { name, ok: false, expected: 'an answer', actual: messageOf(error) }
  }
}

async function checkScheduleExists({ session }: UserCheckContext, id: string): Promise<Omit<VerificationCheck, 'name'>> {
  const ok = (await findSchedule(session, id)) !== undefined
  return { ok, expected: `the schedule ${id}`, actual: ok ? `the schedule ${id}` : 'there is none' }
}

interface RunCountCheck {
  runs: string
  status?: string
  atLeast?: number
}

async function checkRunCount(
  { manifest, target }: UserCheckContext,
  { runs, status, atLeast = 1 }: RunCountCheck,
): Promise<Omit<VerificationCheck, 'name'>> {
  let count = 0
  for await (const { line } of readIndexLines(manifest, target.dir))
    if (line.type === runs && (status === undefined || line.status === status)) count += 1
  return { ok: count >= atLeast, expected: `${atLeast} runs or more of ${runs}${status ? `, ${status}` : ''}`, actual: `${count} runs` }
}
