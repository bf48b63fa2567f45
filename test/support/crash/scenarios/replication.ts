/** Crash scenario for replication: each missing recovery point must be replicated once, completely, and verified. */
import type { ReplicationReport } from '../../../../src/contract/results.ts'
import type { Scenario } from '../scenario.ts'
import { listPoints, repositoryProblems } from '../checks/repository.ts'
import {
  commonProblems,
  listPointIds,
  scenarioName,
  workflowStarter,
  type SourceUnderTest,
  takeBackup,
} from './common.ts'
import { workflowResult } from './restores.ts'

export const replicas = (subject: SourceUnderTest, to: string): Scenario => ({
  name: scenarioName('replicate', subject),
  lane: subject.lane,
  async prepare() {
    const { lane, source } = subject
    const id = await takeBackup(subject)
    return {
      start: workflowStarter(lane, 'replicate', { source }),
      async compare(crashed) {
        const [primaryIds, replicaIds] = [
          await listPointIds(subject),
          (await listPoints(lane, source, to)).map((point) => point.id),
        ]
        const copied =
          workflowResult<ReplicationReport>(crashed)?.replicas.flatMap((replica) => replica.replicated) ?? []
        return [
          ...(replicaIds.join() === primaryIds.join()
            ? []
            : [`${to} has ${replicaIds.join(', ') || 'no recovery points'} instead of ${primaryIds.join(', ')}`]),
          ...(copied.join() === id
            ? []
            : [`the run reports replicating ${copied.join(', ') || 'nothing'} instead of ${id}`]),
          ...(await replicaProblems(subject, to, id)),
          ...(await repositoryProblems(lane, source, [id], to)).map((problem) => `${to}: ${problem}`),
          ...(await commonProblems(subject, crashed)),
        ]
      },
    }
  },
})

/** A repair must bring back a manifest and a data object of a replica, wherever it is interrupted. */
export const repair = (subject: SourceUnderTest, repository: string): Scenario => ({
  name: 'checkRepository',
  lane: subject.lane,
  async prepare() {
    const { lane, source } = subject
    const id = await takeBackup(subject)
    const [own, store] = [await lane.services.catalog('hot'), await lane.services.store(repository)]
    await own.replicatePoint(store, source, id)
    const { manifest, key } = await own.readManifest(source, id)
    for (const damaged of [key, manifest.artifacts[0]?.key ?? ''])
      await store.put(damaged, Buffer.from('damaged'), { ifAbsent: false })
    return {
      start: workflowStarter(lane, 'checkRepository', { repository, repair: true }),
      compare: async (crashed) => [
        ...(await repositoryProblems(lane, source, [id], repository)),
        ...(await commonProblems(subject, crashed)),
      ],
    }
  },
})

/**
 * Checks that the replica has all annotations (holds, key rotations and so on) and exactly one successful `read`
 * verification.
 */
async function replicaProblems(
  { lane: { services }, source }: SourceUnderTest,
  to: string,
  id: string,
): Promise<string[]> {
  const states = await (await services.catalog('hot')).compareReplicas(await services.store(to), source)
  const verifications = (await (await services.catalog(to)).listVerifications(source, id)).filter(
    ({ depth, ok }) => depth === 'read' && ok,
  )
  return [
    ...states.flatMap((state) => state.missingAnnotations.map((key) => `${key} is not in ${to}`)),
    ...states
      .filter(({ hasOwnVerification }) => !hasOwnVerification)
      .map((state) => `the replica of ${state.id} was not verified`),
    ...(verifications.length === 1 ? [] : [`the replica of ${id} has ${verifications.length} verifications`]),
  ]
}
