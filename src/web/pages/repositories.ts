/**
 * The page of the repositories: their locations, usage, replication and problems. It shows the cached overview and
 * reads no repository.
 */
import type { FastifyInstance } from 'fastify'
import { html } from 'ghtml'
import { listReplicaTargets } from '../../config/lookup.ts'
import type { Config, RepositoryConfig } from '../../config/schema.ts'
import { formatConfigSize, formatShortList, formatDuration, formatTimeSpan, plural } from '../../core/format.ts'
import type { RepositoryUsage } from '../../core/retention/quota.ts'
import { formatRepositoryLocation, STORES } from '../../repository/stores/registry.ts'
import type { Overview } from '../../monitoring/status/health.ts'
import type { ReplicaStatus } from '../../history/replica-health.ts'
import { findSourcesWithoutRemoteCopy } from '../../monitoring/status/storage-locations.ts'
import type { WebContext } from '../api.ts'
import { getEventsUrl } from '../live-updates.ts'
import {
  badge,
  card,
  commandSnippet,
  emptyState,
  figureList,
  getHealthTone,
  notice,
  pageHeading,
  panel,
  progressBar,
  renderTable,
  sourceLink,
  type Tone,
} from './components.ts'
import type { FormContext } from './forms.ts'
import { localBackupAdvisory, renderReasons } from './health.ts'
import { renderPage, sendHtml } from './layout.ts'
import { withQuery } from './lists.ts'
import { formatMonthlyTraffic } from '../../core/retention/monthly-traffic.ts'
import { READS } from '../effects.ts'

const MAX_REPLICAS_SHOWN = 10
const PROBLEM_LABELS: Record<string, string> = {
  repositoryUnreachable: 'Unreachable',
  repositoryMismatch: 'Wrong repository',
  repositoryDamaged: 'Damaged',
  repositoryFull: 'Full',
  repositoryNearlyFull: 'Nearly full',
}

/** Registers the route of the repositories page. */
export function addRepositoriesPage(server: FastifyInstance, { state, config }: WebContext): void {
  server.get('/repositories', READS, async ({ person }, reply) => {
    const [overview, withoutRemoteCopy] = await Promise.all([state.read(), findSourcesWithoutRemoteCopy(config)])
    const context = { person, once: overview.at }
    const cards = Object.entries(config.repositories).map(([name, settings]) =>
      repositoryCard(name, settings, overview, config, context),
    )
    const untrusted = overview.reasons.filter(({ code }) => code === 'recordsUntrusted')
    const description =
      'Repositories store the encrypted backups. A repository and the keys are enough to restore everything in it.'
    const main = html`!${pageHeading('Repositories', { description })}
!${untrusted.length > 0 ? notice('warn', undefined, renderReasons(untrusted, context)) : ''}!${localBackupAdvisory(withoutRemoteCopy)}
!${cards.length > 0 ? cards : panel(undefined, emptyState('No repository is configured', commandSnippet('holdfast init')))}
!${withoutRemoteCopy[0] && replicaInstructions(withoutRemoteCopy[0])}`
    const events = getEventsUrl(overview)
    return sendHtml(
      reply,
      renderPage({ section: 'repositories', title: 'Repositories', at: overview.at, person, events }, main),
    )
  })
}

function repositoryCard(
  name: string,
  settings: RepositoryConfig,
  overview: Overview,
  config: Config,
  context: FormContext,
): string {
  const usage = overview.repositories.find(({ repository }) => repository === name)
  const problems = overview.reasons.filter(({ code, subject }) => code in PROBLEM_LABELS && subject === name)
  const [worst] = problems
  const tone = worst ? getHealthTone(worst.health) : 'good'
  const sources = Object.values(config.sources)
  const countLink = (count: number) =>
    count === 0 ? 'none' : html`<a href="${withQuery('/', { q: name })}">${plural(count, 'source')}</a>`
  const figures = figureList([
    ['Stored', usage ? formatConfigSize(usage.usedBytes) : 'unknown'],
    ['Projected', usage?.projection ? renderProjection(usage.projection) : 'unknown'],
    ['Recovery points', usage?.points.toLocaleString('en') ?? 'unknown'],
    ['Backups of', countLink(sources.filter(({ repository }) => repository === name).length)],
    [
      'Replicas of',
      countLink(sources.filter((source) => listReplicaTargets(source).some(({ to }) => to === name)).length),
    ],
  ])
  const monthly = usage?.projection?.monthly
  const traffic =
    monthly && html`<p class="quiet">Projected traffic: ${formatMonthlyTraffic(monthly)}, without WAL and restores.</p>`
  const status = badge(tone, PROBLEM_LABELS[worst?.code ?? ''] ?? 'Reachable')
  const body = html`<p><code class="command">${formatRepositoryLocation(settings)}</code></p>
!${renderReasons(problems, context)}!${figures}!${traffic}!${usage && usageBar(usage)}!${replicaTable(name, overview)}`
  return card(tone, { title: html`${name}`, subtitle: STORES[settings.type].label, status }, body)
}

function renderProjection({
  bytes,
  exceedsMax,
  unprojectedSources,
}: NonNullable<RepositoryUsage['projection']>): string {
  const size = `about ${formatConfigSize(bytes)}`
  const note = unprojectedSources.length > 0 ? `without future backups of ${formatShortList(unprojectedSources)}` : ''
  return html`!${exceedsMax ? html`<b class="over">${size}, above the limit</b>` : size} <small class="quiet">${note}</small>`
}

function usageBar({ usedBytes, warnBytes, maxBytes }: RepositoryUsage): string {
  const limit = maxBytes ?? warnBytes
  if (!limit) return ''
  const label = `${maxBytes ? 'Limit' : 'Warning limit'}: ${formatConfigSize(limit)}`
  return progressBar(label, Math.min(1, usedBytes / limit), `${Math.round((100 * usedBytes) / limit)}% used`)
}

function describeReplica({ failed, newest, staleSince }: ReplicaStatus, now: number): [Tone, label: string] {
  if (failed) return ['bad', 'Verification failed']
  if (staleSince !== undefined) return ['warn', `Behind for ${formatTimeSpan(staleSince, now)}`]
  return newest === undefined ? ['warn', 'Nothing replicated'] : ['good', 'On schedule']
}

/** Renders the sources that are replicated to a repository, problems first. */
function replicaTable(repository: string, { sources, at }: Overview): string {
  const all = sources.flatMap(({ source, replicas = [] }) =>
    replicas
      .filter((replica) => replica.repository === repository)
      .map((replica) => ({ source, ...replica, state: describeReplica(replica, Date.parse(at)) })),
  )
  if (all.length === 0) return ''
  const { problems = [], healthy = [] } = Object.groupBy(all, ({ state: [tone] }) =>
    tone === 'good' ? 'healthy' : 'problems',
  )
  const shown = [...problems, ...healthy].slice(0, Math.max(problems.length, MAX_REPLICAS_SHOWN))
  const rows = shown.map(({ source, state, points, ageHours }) => [
    sourceLink(source),
    badge(...state),
    String(points),
    ageHours === undefined ? '–' : `${formatDuration(ageHours * 3600)} old`,
  ])
  const more =
    shown.length < all.length ? html`<p class="quiet">And ${all.length - shown.length} more on schedule.</p>` : ''
  return (
    renderTable(`Replicas in ${repository}`, ['Replica of', 'Replication', 'Recovery points', 'Newest'], rows) + more
  )
}

function replicaInstructions(source: string): string {
  const yaml = `repositories:\n  offsite: { type: s3, bucket: my-backups }\nsources:\n  ${source}:\n    replicas: [offsite]`
  const body = html`<p>Add a remote repository to holdfast.yaml, and list it as a replica of each source:</p><pre>${yaml}</pre>
<p>Run !${commandSnippet('holdfast repository init offsite')}. Each new backup is then replicated.</p>`
  return html`<div id="replica">!${panel('Add a replica on another machine', body)}</div>`
}
