/** The workflow that verifies a recovery point. */
import { proxyActivities, workflowInfo } from '@temporalio/workflow'
import type { BackupActivities } from '../activities/backup.ts'
import type { ProofActivities } from '../activities/proof.ts'
import type { VerificationResult } from '../src/contract/results.ts'
import type { ProofDepth } from '../src/core/records.ts'
import { quoted } from '../src/core/shell.ts'
import type { VerifyRestoreInput } from '../src/contract/inputs.ts'
import type { Ended } from '../src/contract/messages.ts'
import { failure, parseInput, rootFailure } from './lib/failure.ts'
import { withLocks } from './lib/lock.ts'
import { control, dataOn } from './lib/options.ts'
import { recorded, warnIfNotRecorded } from './lib/record.ts'
import { type Place, type Whereabouts, wherever } from './lib/places.ts'
import { type ArchivedPoint, requireReadable, whenReadable } from './lib/thaw.ts'
import { createView, type View } from './lib/view.ts'

const { resolveSource } = proxyActivities<BackupActivities>(control)
const { resolvePoint } = proxyActivities<ProofActivities>(control)

/**
 * Verifies a recovery point and records the result. The depths `restore` and `full` restore it to an isolated scratch instance, which is
 * removed unless `keep` is set.
 *
 * @throws VERIFY_FAILED if a check fails.
 */
export async function verifyRestore(given: VerifyRestoreInput): Promise<VerificationResult & Ended> {
  const input = parseInput('verifyRestore', given)
  const view = createView({ source: input.source, kind: input.depth })
  const { source } = input
  view.phase('verification')
  return recorded(
    view,
    { workflow: 'verifyRestore', source },
    async () => {
      const lock = { work: 'verify', wait: true, what: `verification of ${source}`, view } as const
      const result = await whenReadable(view, (pinned) => withLocks([`points/${source}`], lock, () => prove(input, view, pinned)))
      if (!result.ok) throw verificationFailed(source, result)
      return result
    },
    ({ warnings }) => (warnings === undefined ? 'success' : 'degraded'),
  )
}

/** Lists the notes first, because they name the objects that were not restored. A failed check only shows that a digest differs. */
function verificationFailed(source: string, proof: VerificationResult) {
  const { id, failures, notes = [], kept, instance } = proof
  const problems = [...notes.slice(0, 20), ...failures, ...warnIfNotRecorded(proof)]
  return failure('VERIFY_FAILED', `The verification of ${source} ${id} failed: ${problems.join('; ')}`, {
    object: id,
    details: { proof },
    ...(kept && {
      next: `look at the restored instance, which still runs at ${quoted(kept)}; then: holdfast discard ${source} ${instance}`,
    }),
  })
}

type Input = ReturnType<typeof parseInput<'verifyRestore'>>

async function prove(input: Input, view: View, pinned?: ArchivedPoint): Promise<VerificationResult> {
  const { source, depth, keep, thaw } = input
  const recoveryPoint = pinned?.id ?? input.recoveryPoint
  const named: Place = input.repository === undefined ? {} : { repository: input.repository }
  // Depth `list` reads no data and also works on archived objects. Other depths prefer a readable recovery point, unless `thaw` is set.
  const reads = depth !== 'list'
  const { id, repository, instead, archived } = await resolvePoint({
    source,
    recoveryPoint,
    ...named,
    ...(reads && !thaw && { readable: true }),
  })
  if (archived !== undefined && reads)
    await requireReadable({ source, id, ...(repository !== undefined && { repository }), archived }, thaw)
  const { host } = await resolveSource({ source, repositoryOnly: true })
  view.step('proveRestore', 'running', id)
  const { proveRestore } = proxyActivities<ProofActivities>(dataOn(host, 'verify'))
  const { workflowId, runId } = workflowInfo()
  const look = (place: Place, to: ProofDepth) =>
    proveRestore.executeWithOptions({ summary: `${id} ${to}` }, [{ source, id, depth: to, keep, workflowId, runId, ...place }])
  const at: Whereabouts = { source, id, place: repository === undefined ? {} : { repository }, fixed: input.repository !== undefined }
  const { result, place, warnings } = await wherever(at, (there) => deepLook((to) => look(there, to), depth), damage)
  view.step('proveRestore', result.ok ? 'done' : 'failed', `${result.passed} of ${result.assertions} assertions`)
  const said = [...(instead === undefined ? [] : [instead]), ...warnings, ...warnIfNotRecorded(result)]
  return { ...result, ...place, ...(said.length > 0 && { warnings: said }) }
}

/**
 * Verifies at `depth`. A restore that fails on damaged or missing objects records nothing, so a verification at depth `read` follows and
 * records the affected objects.
 */
async function deepLook(look: (depth: ProofDepth) => Promise<VerificationResult>, depth: ProofDepth): Promise<VerificationResult> {
  try {
    return await look(depth)
  } catch (error) {
    if (!isDeep(depth)) throw error
    const { code } = rootFailure(error)
    if (code !== 'INTEGRITY' && code !== 'NOT_FOUND') throw error
    await look('read')
    throw error
  }
}

const isDeep = (depth: ProofDepth): boolean => depth === 'restore' || depth === 'full'

/** Returns the problem if a replica may help. A failed comparison after a restore would fail on every replica too. */
const damage = ({ ok, depth, failures }: VerificationResult): string | undefined => (ok || isDeep(depth) ? undefined : failures.join('; '))
