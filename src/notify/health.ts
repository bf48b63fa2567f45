/** Turns the reasons of the health verdict into incidents. Pure. */
import type { Config } from '../config/schema.ts'
import { formatLocalTime, getLocalTimeZone } from '../core/readable.ts'
import { REASONS, type HealthReason, formatReasonTitle } from '../state/health.ts'
import type { Overview, SourceOverview } from '../state/overview.ts'
import type { Incident } from './incident.ts'
import type { RunSummaries } from './runs.ts'

/** The consequence of a reason, where its text does not make that obvious. */
const IMPACT_BY_REASON: Partial<Record<HealthReason['code'], string>> = {
  logGap: 'Moments in a gap cannot be restored. Backups taken after it are not affected.',
  repositoryUnreachable: 'Backups that go there fail, and nothing can be restored from there.',
  recordsUntrusted: 'They are damaged, or somebody without the signing key wrote them. Holdfast does not use them.',
  groupNotReady: 'If the primary site failed now, moving to the other one could fail or lose data.',
}

/** The text of these reasons changes over time, which must not trigger a new message. */
const TIME_DEPENDENT_REASONS: readonly HealthReason['code'][] = ['backupStale', 'dataOutdated']

const incidentId = ({ code, subject }: HealthReason): string => [REASONS[code].topic, subject ?? []].flat().join('/')

/**
 * Returns one incident per topic and subject. Its worst reason decides the title and the severity.
 *
 * @param errors - Error messages of failed runs, by workflow ID.
 */
export function healthIncidents({ reasons, sources }: Overview, config: Config, errors: RunSummaries): Incident[] {
  const sentenceOf = (reason: HealthReason) =>
    `${[formatReasonTitle(reason), reason.detail ?? [], errors.get(reason.run ?? '') ?? []].flat().join(': ').replace(/\.$/, '')}.`
  return [...Map.groupBy(reasons, incidentId)].map(([id, group]) => {
    const [worst] = group as [HealthReason]
    const { code, subject = '', isAboutSource } = worst
    const source = isAboutSource && sources.find((one) => one.source === subject)
    const meaning = IMPACT_BY_REASON[code] ?? (source ? describeSourceImpact(source) : undefined)
    const owner = (source ? config.sources[subject] : config.failoverGroups[subject])?.ownedBy
    return {
      id,
      kind: REASONS[code].kind,
      state: group.map(getReasonState).join(' ').slice(0, 500),
      title: formatReasonTitle(worst),
      text: {
        what: group.map(sentenceOf).join(' '),
        ...(meaning !== undefined && { meaning }),
        commands: [...new Set(group.map(({ command }) => command))],
        ...(source && { path: `sources/${encodeURIComponent(subject)}` }),
        ...(owner !== undefined && { owner }),
      },
    }
  })
}

const getReasonState = ({ code, text }: HealthReason): string => (TIME_DEPENDENT_REASONS.includes(code) ? code : text)

function describeSourceImpact({ verified, points, shrink }: SourceOverview): string {
  // The newest verified recovery point may be a backup of the emptied source.
  if (shrink) return `Backups since ${shrink.id} may lack the lost data. If the loss was an accident, restore ${shrink.heldId}.`
  if (verified)
    return `If it were lost now, it could be restored as it was on ${formatLocalTime(verified.at)} (${getLocalTimeZone()}); that is verified. Later changes may be gone.`
  return points === 0 ? 'If it were lost now, nothing of it could be restored.' : 'Nobody knows whether it can be restored.'
}
