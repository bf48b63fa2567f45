/** The crash plan, which tells a worker through an environment variable when to crash. */
import { dirname, join } from 'node:path'

/**
 * When and how the worker crashes.
 * - `before`: SIGKILL before the activity runs.
 * - `after`: SIGKILL after the activity has run, before its completion is reported.
 * - `freeze`: SIGSTOP before the activity runs, which delays its side effects.
 * - `freeze-after`: SIGSTOP after the activity has run, which delays only the completion.
 * - `freeze-late`: like `freeze`, but the worker resumes only after the run has ended.
 * - `never`: no crash. Used for the baseline run.
 */
export const CRASH_TIMES = ['before', 'after', 'freeze', 'freeze-after', 'freeze-late', 'never'] as const
export type CrashTime = (typeof CRASH_TIMES)[number]

export interface CrashPlan {
  /** The activity type, or `type#activityId` if there are several of that type. */
  activity: string
  when: CrashTime
  /**
   * Path of the file that a worker creates just before it crashes. Workers do not crash if it exists, so the crash
   * happens only once.
   */
  marker: string
}

export const CRASH_ENV = 'HOLDFAST_CRASH'

/** Encodes the plan as `<activity>:<when>:<marker file>`. */
export function encodePlan({ activity, when, marker }: CrashPlan): string {
  return `${activity}:${when}:${marker}`
}

export function decodePlan(text: string): CrashPlan {
  const [activity, when, ...rest] = text.split(':')
  const marker = rest.join(':')
  if (!activity || !marker || !CRASH_TIMES.includes(when as CrashTime))
    throw new Error(`${CRASH_ENV} must be <activity>:<${CRASH_TIMES.join('|')}>:<file>, not ${text}`)
  return { activity, when: when as CrashTime, marker }
}

/**
 * Returns the paths of the marker files through which workers report their progress to the crash harness. Each is
 * written once.
 */
export const markerFiles = (marker: string) => ({
  /** Written just before the worker crashes. */
  crashed: marker,
  /** Written when any worker retries the activity. */
  retried: `${marker}.again`,
  /** Written when a frozen worker has been resumed and has finished its outdated activity attempt. */
  late: `${marker}.late`,
})

/** Returns the path of the file that a worker process writes when it begins to poll a task queue. */
export const getPollingFile = (marker: string, pid: number): string => join(dirname(marker), `polling-${pid}`)
