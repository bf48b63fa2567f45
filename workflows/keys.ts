/** The workflows that rotate and check encryption keys. */
import { type ActivityOptions, isCancellation, proxyActivities } from '@temporalio/workflow'
import type { BackupActivities } from '../activities/backup/backup.ts'
import type { KeyActivities } from '../activities/keys/check-and-rotate.ts'
import type { RetentionActivities } from '../activities/retention/retention.ts'
import type { CheckKeysInput, RotateKeysInput } from '../src/contract/inputs.ts'
import type { RunCompletion } from '../src/contract/messages.ts'
import type { KeyCheck, RotationReport } from '../src/contract/results.ts'
import { ERRORS, type ErrorCode } from '../src/core/errors.ts'
import { plural } from '../src/core/format.ts'
import { workflowFailure, parseInput, rootFailure } from './lib/failure.ts'
import { withLocks } from './lib/lock.ts'
import { CONTROL_OPTIONS, dataOptions } from './lib/activities.ts'
import { withAuditRecord } from './lib/audit.ts'
import { type ArchivedPoint, retrievePoints } from './lib/retrieve.ts'
import { createProgressReporter, type ProgressReporter } from './lib/run.ts'

const { listSources } = proxyActivities<RetentionActivities>(CONTROL_OPTIONS)
const { resolveSource } = proxyActivities<BackupActivities>(CONTROL_OPTIONS)

/**
 * Makes the recovery points of one or all sources readable for the current recipients. With `retrieve`, first retrieves archived recovery
 * points if necessary.
 */
export async function rotateKeys(given: RotateKeysInput): Promise<{ sources: RotationReport[] } & RunCompletion> {
  const { source, dryRun, retrieve } = parseInput('rotateKeys', given)
  const view = createProgressReporter({ ...(source && { source }), kind: 'keys' })
  const toRetrieve: ArchivedPoint[] = []
  const rotate = async (name: string, shouldRetrieve: boolean) => {
    const report = await rotateSource(name, { dryRun, ...(shouldRetrieve && { retrieve: shouldRetrieve }) }, view)
    toRetrieve.push(...(report.toRetrieve ?? []).map((point) => ({ source: name, ...point })))
    const { rotated, points } = report
    view.step(name, 'done', `${rotated} of ${points} ${dryRun ? 'would be rotated' : 'rotated'}`)
    return report
  }
  return withAuditRecord(view, { workflow: 'rotateKeys', ...(source && { source }) }, async () => {
    const first = await forEachSource(view, await resolveSourceNames(source), (name) => rotate(name, retrieve))
    if (toRetrieve.length === 0) return { sources: first }
    await retrievePoints(view, toRetrieve)
    const later = await forEachSource(view, [...new Set(toRetrieve.map((point) => point.source))], (name) => rotate(name, false))
    return { sources: first.map((report) => mergeRotationReports(report, later)) }
  })
}

async function rotateSource(
  name: string,
  options: { dryRun: boolean; retrieve?: boolean },
  view: ProgressReporter,
): Promise<RotationReport> {
  const report = await withLocks([`points/${name}`], { work: 'verify', wait: true, what: `keys of ${name}`, view }, async () => {
    const { rotateKeys: rotate } = proxyActivities<KeyActivities>(await resolveKeyActivityOptions(name))
    return rotate.executeWithOptions({ summary: `keys of ${name}` }, [{ source: name, ...options }])
  })
  const { problems } = report
  const [first] = problems
  if (!first) return report
  const where = first.repository === undefined ? '' : ` in ${first.repository}`
  throw workflowFailure(
    toErrorCode(first.code),
    `${name}: Cannot rotate the keys of ${plural(problems.length, 'recovery point')}, first ${first.id}${where}: ${first.message}`,
    { object: first.id, details: { report } },
  )
}

/** Merges the reports from before and after a retrieval. */
function mergeRotationReports({ toRetrieve: _, ...first }: RotationReport, later: readonly RotationReport[]): RotationReport {
  const again = later.find(({ source }) => source === first.source)
  return again ? { ...again, rotated: first.rotated + again.rotated, ids: [...first.ids, ...again.ids] } : first
}

/** Checks that the oldest recovery point in each repository can still be decrypted, for one or all sources. */
export async function checkKeys(given: CheckKeysInput): Promise<{ sources: KeyCheck[] } & RunCompletion> {
  const { source } = parseInput('checkKeys', given)
  const view = createProgressReporter({ ...(source && { source }), kind: 'keys' })
  return withAuditRecord(view, { workflow: 'checkKeys', ...(source && { source }) }, async () => ({
    sources: await forEachSource(view, await resolveSourceNames(source), async (name) => {
      const found = await withLocks(
        [`points/${name}`],
        { work: 'verify', wait: true, what: `check the keys of ${name}`, view },
        async () => {
          const { checkKeys: check } = proxyActivities<KeyActivities>(await resolveKeyActivityOptions(name))
          return check.executeWithOptions({ summary: `oldest recovery point of ${name}` }, [{ source: name }])
        },
      )
      const replicas = (found.replicas ?? []).map((one) => `${one.repository}: ${describeKeyCheck(one)}`)
      view.step(name, 'done', [describeKeyCheck(found), ...replicas].join('; '))
      return found
    }),
  }))
}

function describeKeyCheck({ point, archived }: Pick<KeyCheck, 'point' | 'archived'>): string {
  const opened =
    point === undefined ? (archived === undefined ? 'nothing encrypted' : 'nothing encrypted that can be read') : `${point} opens`
  return archived === undefined ? opened : `${opened}, ${archived} in an archive storage class`
}

/** Selects the task queue on which restores run, because its worker is the most likely to have an age identity. */
async function resolveKeyActivityOptions(source: string): Promise<ActivityOptions> {
  const { host } = await resolveSource({ source, repositoryOnly: true })
  return dataOptions(host, 'verify')
}

const resolveSourceNames = async (source: string | undefined): Promise<string[]> => (source === undefined ? listSources() : [source])

/** Processes every source even if some fail, and throws the failures at the end. */
async function forEachSource<T>(view: ProgressReporter, names: readonly string[], action: (name: string) => Promise<T>): Promise<T[]> {
  const found: T[] = []
  const failures: unknown[] = []
  for (const name of names) {
    view.step(name, 'running')
    try {
      found.push(await action(name))
    } catch (error) {
      view.step(name, 'failed', rootFailure(error).message)
      if (isCancellation(error)) throw error
      failures.push(error)
    }
  }
  const [first, ...others] = failures
  if (others.length > 0)
    throw workflowFailure(toErrorCode(rootFailure(first).code), failures.map((one) => rootFailure(one).message).join('; '))
  if (first) throw first
  return found
}

const toErrorCode = (code: string): ErrorCode => (code in ERRORS ? (code as ErrorCode) : 'UNEXPECTED')
