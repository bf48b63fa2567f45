/** The health problems of repositories and their records. Performs no I/O. */
import { formatTruncatedList, plural } from '../../core/format.ts'
import type { Observations } from './overview.ts'
import { formatRepairCommand, UNREPAIRED_DAMAGE_GUIDE } from '../../contract/repository-check.ts'

const DOCTOR = 'holdfast doctor --only repositories'

/** Yields the problems of all repositories, each with the sources that it `affects`. */
export function* repositoryReasons({
  sources,
  unreachable,
  mismatched = [],
  repositories,
  problems,
  damage = [],
}: Observations) {
  const scope = (subject: string) => ({
    subject,
    affects: sources.filter((facts) => facts.repositories?.includes(subject)).map(({ source }) => source),
  })
  for (const [name, detail] of Object.entries(unreachable)) {
    const text = `The repository ${name} does not answer`
    yield { ...scope(name), code: 'repositoryUnreachable', text, detail, command: DOCTOR } as const
  }
  for (const { repository: name, message: detail, needsUpgrade } of mismatched) {
    const text = needsUpgrade
      ? `The repository ${name} accepts no backups from this version. Upgrade Holdfast`
      : `The ID of the repository ${name} is missing or different`
    yield { ...scope(name), code: 'repositoryMismatch', text, detail, command: DOCTOR } as const
  }
  for (const { repository: name, state } of repositories) {
    const prune = { ...scope(name), command: 'holdfast prune --dry-run' }
    if (state === 'full')
      yield { ...prune, code: 'repositoryFull', text: `The repository ${name} is full and accepts no backups` } as const
    if (state === 'warn')
      yield {
        ...prune,
        code: 'repositoryNearlyFull',
        text: `The repository ${name} is above its warning limit`,
      } as const
  }
  const isAlone = repositories.length === 1 && Object.keys(unreachable).length === 0
  for (const { repository: subject, points, keys, isBeyondRepair } of damage)
    yield {
      subject,
      affects: points.map((point) => point.split('/')[0] ?? ''),
      code: 'repositoryDamaged',
      text: `The repository ${subject} has damaged or missing objects`,
      detail: [
        points.length > 0 && `They affect ${formatTruncatedList(points, ', ')}`,
        formatRecords(keys),
        (isBeyondRepair || isAlone) &&
          `${isAlone ? 'No other repository has a copy' : 'A repair has failed'}. Follow ${UNREPAIRED_DAMAGE_GUIDE}, and check again`,
      ]
        .filter(Boolean)
        .join('. '),
      command:
        isBeyondRepair || isAlone ? `holdfast repository check ${subject} --read none` : formatRepairCommand(subject),
    } as const

  const { newer, untrusted } = Object.groupBy(problems, ({ code }) =>
    code === 'UPGRADE_REQUIRED' ? 'newer' : 'untrusted',
  )
  const listing = { command: 'holdfast point list', affects: [] }
  if (untrusted) {
    const detail = formatRecords(untrusted.map(({ key, message }) => `${key}: ${message}`))
    yield {
      ...listing,
      code: 'recordsUntrusted',
      text: `${plural(untrusted.length, 'record')} cannot be trusted`,
      detail,
    } as const
  }
  if (newer) {
    const text = `A newer version wrote ${plural(newer.length, 'record')} that this version cannot read. Upgrade Holdfast`
    yield {
      ...listing,
      code: 'upgradeRequired',
      text,
      detail: formatRecords(newer.map(({ message }) => message)),
    } as const
  }
}

const formatRecords = (records: readonly string[]): string => formatTruncatedList(records, '; ')
