/** Derives the health problems of WAL archiving. */
import { plural } from '../../core/format.ts'
import { getWindowEnd } from '../../core/wal/pitr-plan.ts'
import { formatReplayAdvice } from '../../core/wal/wal-replay.ts'
import { findRepairCommand, type SourceFacts } from './overview.ts'

/** Yields the problems of a source's WAL, if any. */
export function* walReasons(facts: SourceFacts) {
  const { source, walGaps = 0, window, windowProblem: detail, archiverFailure, failedWalReplay } = facts
  const fullBackup = `holdfast backup ${source} --kind full --verify full`
  if (archiverFailure !== undefined)
    yield {
      code: 'archiverFailing',
      text: 'WAL archiving fails',
      detail: archiverFailure,
      command: 'holdfast doctor --only sources',
    } as const
  if (failedWalReplay)
    yield {
      code: 'walReplayFailed',
      text: `The replay of the WAL since ${failedWalReplay.since} failed`,
      detail: `${failedWalReplay.problem}; ${formatReplayAdvice(source)}`,
      command: failedWalReplay.damagedAfter ? fullBackup : `holdfast verify ${source}`,
    } as const
  if (window?.clusterWithoutBackup !== undefined) {
    const text = `The newest WAL is from a new cluster, ${window.clusterWithoutBackup}, which has no backup`
    yield { code: 'clusterWithoutBackup', text, command: fullBackup } as const
  }
  const { walSource, mismatch } = facts.history ?? {}
  if (mismatch)
    yield {
      code: 'walSourceMismatch',
      text: `Its walSource ${walSource} is on another cluster, so only its dumps protect it`,
      detail: `the database is in the cluster ${mismatch.systemId}, and the WAL is from ${mismatch.walSystemId}. Correct the connection of ${walSource}, or walSource`,
      command: 'holdfast doctor --only sources',
    } as const
  if (detail !== undefined)
    yield {
      code: 'walUnreadable',
      text: 'The archived WAL cannot be read',
      detail,
      command: 'holdfast doctor',
    } as const
  if (walGaps === 0) return

  // If the newest window ends at a gap, the WAL that is archived now is useless until the next backup.
  const text = `The archived WAL has ${plural(walGaps, 'gap')}`
  const end = window?.windows.toSorted((a, b) => getWindowEnd(a) - getWindowEnd(b)).at(-1)?.to
  const repair = findRepairCommand(facts)
  const alternative = repair ? `, unless a replica has the missing WAL (${repair})` : ''
  if (end && window?.gaps.some(({ afterWal }) => afterWal === end.wal))
    yield {
      code: 'walGap',
      text,
      detail: `writes after ${end.time} cannot be recovered without a new backup${alternative}`,
      command: fullBackup,
    } as const
  else yield { code: 'walGap', text, command: 'holdfast status --window' } as const
}
