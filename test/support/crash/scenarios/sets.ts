/**
 * Crash scenarios for recovery sets, which are groups of sources that are backed up together and recovered together.
 */
import { createSetActivities } from '../../../../activities/backup/sets.ts'
import type { Services } from '../../../../activities/runtime/services.ts'
import type { BackupSetResult } from '../../../../src/contract/results.ts'
import type { SetRecord } from '../../../../src/core/points/sets.ts'
import { formatErrorChain } from '../../../../scripts/error-chain.ts'
import type { Scenario } from '../scenario.ts'
import type { RoundResult, Lane } from '../stage.ts'
import { commonProblems, listPointIds, workflowStarter, type SetMember } from './common.ts'
import { readTargetFingerprint, workflowResult } from './restores.ts'

const listSets = async ({ services }: Lane, set: string): Promise<SetRecord[]> =>
  (await services.catalog('hot')).listSets(set)
const sharedLane = ([first]: readonly SetMember[]): Lane => {
  if (first) return first.lane
  throw new Error('a recovery set needs at least one member')
}

export function setBackup(members: readonly SetMember[], set: string): Scenario {
  const lane = sharedLane(members)
  return {
    name: 'backupSet',
    lane,
    async prepare() {
      const before = (await listSets(lane, set)).length
      const known = new Set((await Promise.all(members.map(listPointIds))).flat())
      return {
        start: workflowStarter(lane, 'backupSet', { set }),
        async compare(crashed) {
          const sets = await listSets(lane, set)
          const [record] = sets
          const reportedId = workflowResult<BackupSetResult>(crashed)?.id
          const problems =
            sets.length === before + 1 && record?.id === reportedId
              ? []
              : [`${sets.length - before} new sets, the newest is ${record?.id}; the run reports ${reportedId}`]
          for (const member of members) {
            const fresh = (await listPointIds(member)).filter((id) => !known.has(id))
            const named = record?.members.find(({ source }) => source === member.source)?.id
            if (fresh.join() !== named)
              problems.push(`new points of ${member.source}: ${fresh.join(', ') || 'none'}; the set names ${named}`)
            problems.push(...(await commonProblems(member, crashed, { fresh })))
          }
          return problems
        },
      }
    },
  }
}

/** The recovery set to restore, with each member's contents at the time of the backup. */
interface SetBaseline {
  id: string
  contents: Map<string, string>
}

export function siteRecovery(members: readonly SetMember[], set: string): Scenario {
  const lane = sharedLane(members)
  let baseline: SetBaseline | undefined
  return {
    name: 'recoverSite',
    lane,
    async prepare() {
      baseline ??= await takeBaseline(members, set)
      const { id, contents } = baseline
      for (const { sample } of members) await sample.change()
      const known = new Set((await Promise.all(members.map(listPointIds))).flat())
      const confirm = await computeConfirmation(members, id)
      return {
        start: workflowStarter(lane, 'recoverSite', { set, recoverySet: id, confirm, requestedBy: 'crash' }),
        async compare(crashed) {
          const problems: string[] = []
          for (const member of members) {
            const { source, sample } = member
            if ((await sample.contents()) !== contents.get(source))
              problems.push(`${source} differs from its contents at backup ${id}`)
            problems.push(
              ...(await listPointIds(member))
                .filter((pointId) => !known.has(pointId))
                .map((pointId) => `new point ${pointId} of ${source}`),
            )
            problems.push(...(await commonProblems(member, crashed)))
          }
          return problems
        },
      }
    },
  }
}

async function takeBaseline(members: readonly SetMember[], set: string): Promise<SetBaseline> {
  const lane = sharedLane(members)
  const ran: RoundResult = await lane.runWithoutCrash(workflowStarter(lane, 'backupSet', { set }))
  if ('error' in ran.outcome)
    throw new Error(`the backup of the recovery set failed: ${formatErrorChain(ran.outcome.error)}`)
  const contents = new Map<string, string>()
  for (const { source, sample } of members) contents.set(source, await sample.contents())
  return { id: (ran.outcome.value as BackupSetResult).id, contents }
}

async function computeConfirmation(members: readonly SetMember[], recoverySet: string): Promise<string> {
  const { services, config } = sharedLane(members)
  const targets = await Promise.all(
    members.map(async ({ lane, source }) => ({ source, fingerprint: await readTargetFingerprint(lane, source) })),
  )
  return (
    await createSetActivities({ ...services, config } as unknown as Services).computeConfirmationDigest({
      recoverySet,
      targets,
    })
  ).digest
}
