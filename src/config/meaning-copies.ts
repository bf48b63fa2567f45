/** What the shape of copies cannot say: repositories that two entries name, and points that cannot be copied. */
import type { Path } from './problem.ts'

type Fields = Record<string, unknown>

/** Reports duplicate replica repositories, and sources that cannot be replicated. `at` builds a key path below the source. */
export function checkCopies(
  { driver, repository }: Fields,
  copies: readonly unknown[],
  at: (...rest: Path) => Path,
  report: (path: Path, message: string) => void,
): void {
  if (copies.length > 0 && driver === 'postgres-physical')
    report(
      at('copies'),
      'postgres-physical keeps its backups in the repository of pgBackRest: leave copies out, and configure a second repository there (repo2-path, or repo2-type=s3)',
    )
  const named = copies.map((copy) => (typeof copy === 'string' ? copy : (copy as Fields | null)?.['to']))
  for (const [index, to] of named.entries()) {
    if (typeof to !== 'string') continue
    if (to === repository) report(at('copies', index), `${to} is the repository of the source itself: choose another one`)
    else if (named.indexOf(to) < index) report(at('copies', index), `${to} is listed twice: merge the two entries`)
  }
}
