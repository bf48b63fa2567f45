/** What the shape of copies cannot say: repositories that two entries name, and points that cannot be copied. */
import type { ConfigPath } from './problem.ts'

type ReplicaFields = Record<string, unknown>

/** Reports duplicate replica repositories, and sources that cannot be replicated. `at` builds a key path below the source. */
export function checkReplicaTargets(
  { driver, repository }: ReplicaFields,
  copies: readonly unknown[],
  at: (...rest: ConfigPath) => ConfigPath,
  report: (path: ConfigPath, message: string) => void,
): void {
  if (copies.length > 0 && driver === 'postgres-physical')
    report(
      at('copies'),
      'postgres-physical keeps its backups in the repository of pgBackRest: leave copies out, and configure a second repository there (repo2-path, or repo2-type=s3)',
    )
  const named = copies.map((copy) => (typeof copy === 'string' ? copy : (copy as ReplicaFields | null)?.['to']))
  for (const [index, to] of named.entries()) {
    if (typeof to !== 'string') continue
    if (to === repository) report(at('copies', index), `${to} is the repository of the source itself: choose another one`)
    else if (named.indexOf(to) < index) report(at('copies', index), `${to} is listed twice: merge the two entries`)
  }
}
