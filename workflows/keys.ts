/** The workflows that rotate and check encryption keys. */
import { isCancellation } from '@temporalio/workflow'
import type { DecryptionCheck, KeyCheck, RotationReport } from '../src/contract/results.ts'
import { plural } from '../src/core/format.ts'
import { control, type DataWorker, findRepositoryWorker } from './lib/activity-options.ts'
import { defineWorkflow } from './lib/define-workflow.ts'
import { rootFailure, toErrorCode, workflowFailure } from './lib/failure.ts'
import { withLocks } from './lib/with-locks.ts'
import { retrievePoints } from './lib/await-retrieval.ts'
import type { Run } from './lib/run-state.ts'

/**
 * Rotates the encryption keys of one or all sources, so that the currently configured age recipients can decrypt every
 * recovery point. With `retrieve`, also retrieves recovery points from archive storage classes if necessary.
 */
export const rotateKeys = defineWorkflow('rotateKeys', {
  kind: 'keys',
  async execute({ source, dryRun, retrieve }, run) {
    const describe = ({ rotated, points }: RotationReport) =>
      `${rotated} of ${points} ${dryRun ? 'would be rotated' : 'rotated'}`
    const rotate = (sources: string[], retrieve: boolean) =>
      forEachSource(run, sources, (source) => rotateSource(run, { source, dryRun, retrieve }), describe)

    const first = await rotate(source ? [source] : await control.listSources(), retrieve)
    const archived = first.flatMap(({ source, toRetrieve = [] }) => toRetrieve.map((point) => ({ source, ...point })))
    if (archived.length === 0) return { sources: first }
    await retrievePoints(run, archived)
    const second = await rotate([...new Set(archived.map((point) => point.source))], false)
    return { sources: first.map((report) => mergeRotationReports(report, second)) }
  },
})

/** Checks that the recovery points in each repository can still be decrypted, for one or all sources. */
export const checkKeys = defineWorkflow('checkKeys', {
  kind: 'keys',
  async execute({ source }, run) {
    const check = (source: string) =>
      onKeyWorker(run, source, `check the keys of ${source}`, (worker) =>
        worker.checkKeys({ source }, `oldest recovery point of ${source}`),
      )
    const describe = ({ replicas = [], ...own }: KeyCheck) =>
      [describeKeyCheck(own), ...replicas.map((replica) => `${replica.repository}: ${describeKeyCheck(replica)}`)].join(
        '; ',
      )
    return { sources: await forEachSource(run, source ? [source] : await control.listSources(), check, describe) }
  },
})

async function rotateSource(
  run: Run,
  request: { source: string; dryRun: boolean; retrieve: boolean },
): Promise<RotationReport> {
  const { source } = request
  const report = await onKeyWorker(run, source, `key rotation of ${source}`, (worker) =>
    worker.rotateKeys(request, `keys of ${source}`),
  )
  const [first] = report.problems
  if (!first) return report
  const point = first.repository === undefined ? first.id : `${first.id} in ${first.repository}`
  const message = `${source}: Cannot rotate the keys of ${plural(report.problems.length, 'recovery point')}, first ${point}: ${first.message}`
  throw workflowFailure(toErrorCode(first.code), message, { object: first.id, details: { report } })
}

/**
 * Merges a source's key rotation report with the report for the same source in `later`, if any. `later` covers the
 * recovery points that could be rotated only after their retrieval from cold storage.
 */
function mergeRotationReports(
  { toRetrieve: _, ...first }: RotationReport,
  later: readonly RotationReport[],
): RotationReport {
  const second = later.find(({ source }) => source === first.source)
  return second ? { ...second, rotated: first.rotated + second.rotated, ids: [...first.ids, ...second.ids] } : first
}

function describeKeyCheck({ point, archived }: DecryptionCheck): string {
  if (archived === undefined) return point ? `${point} can be decrypted` : 'nothing encrypted'
  return `${point ? `${point} can be decrypted` : 'nothing encrypted that can be read'}, ${archived} in an archive storage class`
}

/**
 * Runs a key operation while holding the lock on a source's recovery points. Uses the worker that runs restores,
 * because that worker is the most likely to have the age identity (the private key).
 */
function onKeyWorker<T>(
  run: Run,
  source: string,
  description: string,
  action: (worker: DataWorker) => Promise<T>,
): Promise<T> {
  return withLocks(run, { resources: [`points/${source}`], operation: 'verify', wait: true, description }, async () => {
    const { worker } = await findRepositoryWorker(source, 'verify')
    return action(worker)
  })
}

/**
 * Runs `action` for each source and returns the results. Continues after a failure, and throws one error for all
 * failures at the end.
 */
async function forEachSource<T>(
  run: Run,
  sources: string[],
  action: (source: string) => Promise<T>,
  describe: (result: T) => string,
) {
  const results: T[] = []
  const failures: unknown[] = []
  for (const source of sources) {
    try {
      results.push(await run.step(['named', source], () => action(source), { describe }))
    } catch (error) {
      if (isCancellation(error)) throw error
      failures.push(error)
    }
  }
  if (failures.length === 0) return results
  if (failures.length === 1) throw failures[0]
  const message = failures.map((error) => rootFailure(error).message).join('; ')
  throw workflowFailure(toErrorCode(rootFailure(failures[0]).code), message)
}
