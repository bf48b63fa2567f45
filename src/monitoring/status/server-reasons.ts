/** Derives the health problems of the live server of a physical source. */
import type { ServerProblem } from '../../contract/server-problems.ts'
import type { SourceFacts } from './overview.ts'

const REASON_BY_KIND = {
  backup: { code: 'baseBackupBlocked', text: 'The next base backup will fail' },
  replay: { code: 'replayBlocked', text: 'New WAL cannot be replayed' },
  baseOutdated: { code: 'replayBlocked', text: 'New WAL cannot be replayed without a new base backup' },
  slot: { code: 'slotIdle', text: 'The server has an unused replication slot of Holdfast' },
  lag: { code: 'streamingBehind', text: 'WAL streaming is behind the server' },
} as const satisfies Record<ServerProblem['kind'], object>

/** Yields one reason for each kind of problem that the server has. */
export function* serverReasons({ source, serverProblems = [] }: SourceFacts) {
  for (const [kind, problems] of Map.groupBy(serverProblems, ({ kind }) => kind)) {
    const detail = problems.map(({ detail, next }) => `${detail}. Next: ${next}`).join('; ')
    if (kind === 'baseOutdated')
      yield {
        ...REASON_BY_KIND[kind],
        detail: problems[0]?.detail,
        command: `holdfast backup ${source} --kind full --verify full`,
        remedy: { type: 'backup', input: { source, verify: 'full' } },
      } as const
    else {
      const command = kind === 'lag' ? 'holdfast status --window' : 'holdfast doctor --only sources'
      yield { ...REASON_BY_KIND[kind], detail, command }
    }
  }
}
