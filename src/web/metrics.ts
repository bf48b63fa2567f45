/** Exports the overview as Prometheus metrics. Users' alert rules depend on the metric names. */
import { Gauge, Registry } from 'prom-client'
import { listSitesInState } from '../failover/watch/observe.ts'
import { type GroupOverview, isAwaitingConfirmation, isGroupReady } from '../monitoring/status/failover-groups.ts'
import type { Overview, SourceOverview } from '../monitoring/status/health.ts'
import type { SiteLoss } from '../monitoring/status/site-loss.ts'
import type { Health } from '../monitoring/status/reason-codes.ts'

/**
 * Maps each health state to its value in the metrics `holdfast_health` and `holdfast_source_health`. Only 5 is healthy.
 */
export const HEALTH_VALUES: Record<Health, number> = {
  unknown: -1,
  failing: 0,
  never: 1,
  unverified: 2,
  stale: 3,
  missed: 4,
  degraded: 4,
  recoverable: 5,
}
const HEALTH_HELP =
  '5 recoverable, 4 at risk or not within the objectives, 3 stale, 2 unverified, 1 never backed up, 0 failing, -1 unknown'

/** The definition of a Prometheus gauge with one sample per item, such as per source. Undefined samples are omitted. */
type Metric<T> = [name: string, help: string, read: (item: T) => number | boolean | undefined]

const SOURCE_METRICS: Metric<SourceOverview>[] = [
  [
    'backup_last_success_timestamp_seconds',
    'Time of the newest recovery point',
    (source) => toEpochSeconds(source.newestAt),
  ],
  ['backup_size_bytes', 'Size of the newest recovery point, before compression', (source) => source.sizeBytes],
  ['backup_duration_seconds', 'Duration of the newest backup', (source) => source.backupSeconds],
  [
    'holdfast_last_verified_timestamp_seconds',
    'Time of the newest verified recovery point',
    ({ verified }) => toEpochSeconds(verified?.at),
  ],
  ['holdfast_restore_seconds', 'Duration of the last verified restore', (source) => source.restoreSeconds],
  ['holdfast_rto_seconds', 'Allowed duration of a restore: objectives.rto', (source) => source.rtoSeconds],
  [
    'holdfast_potential_data_loss_seconds',
    'Maximum data loss if the source failed now',
    (source) => source.lossSeconds,
  ],
  ['holdfast_rpo_seconds', 'Allowed data loss: objectives.rpo', (source) => source.rpoSeconds],
  [
    'holdfast_warm_standby_timestamp_seconds',
    'Time of the data in the warm standby',
    ({ warmStandby }) => (warmStandby?.state?.isPromoted ? undefined : toEpochSeconds(warmStandby?.state?.dataTime)),
  ],
  [
    'holdfast_warm_standby_promotion_seconds',
    'Estimated duration of a promotion',
    (source) => source.warmStandby?.state?.promotionSeconds,
  ],
  ['holdfast_recovery_points', 'Number of recovery points', (source) => source.points],
  ['holdfast_wal_gaps', 'Number of unrecoverable gaps in the archived WAL', (source) => source.walGaps],
]

const SOURCE_HEALTH_METRICS: Metric<SourceOverview>[] = [
  ['holdfast_source_health', HEALTH_HELP, ({ health }) => HEALTH_VALUES[health]],
]

const SITE_METRICS: Metric<SiteLoss>[] = [
  [
    'holdfast_restorable_without_site',
    '1 if the source could be restored without the site, 0 if not, -1 if unknown',
    ({ state }) => (state === 'unknown' ? -1 : state === 'restorable'),
  ],
  [
    'holdfast_data_loss_without_site_seconds',
    'Maximum data loss of a restore without the site',
    ({ lossSeconds }) => lossSeconds,
  ],
]

const REPOSITORY_METRICS: Metric<Overview['repositories'][number]>[] = [
  ['holdfast_repository_bytes', 'Size of the recovery points in a repository', ({ usedBytes }) => usedBytes],
  [
    'holdfast_repository_limit_bytes',
    'Size above which the repository causes a warning',
    ({ warnBytes, maxBytes }) => warnBytes ?? maxBytes,
  ],
]

const GROUP_METRICS: Metric<GroupOverview>[] = [
  ['holdfast_failover_group_ready', '1 if the last readiness check passed and the probes agree, else 0', isGroupReady],
  [
    'holdfast_failover_group_primaries',
    'Number of sites that accept writes, or -1 if the sites are not being probed',
    ({ observed, isUnobserved }) =>
      observed && !isUnobserved ? listSitesInState(observed.sites, 'primary').length : -1,
  ],
  ['holdfast_replication_lag_seconds', 'Standby lag at the last readiness check', ({ checked }) => checked?.lagSeconds],
  [
    'holdfast_replication_lag_bytes',
    'Standby lag at the last readiness check, in bytes of WAL',
    ({ checked }) => checked?.lagBytes,
  ],
  [
    'holdfast_replication_lag_limit_bytes',
    'Largest lag that a failover accepts by default',
    ({ checked }) => checked?.maxLagBytes,
  ],
  [
    'holdfast_replication_lag_limit_seconds',
    'Largest accepted lag, if configured as a duration',
    ({ checked }) => checked?.maxLagSeconds,
  ],
]

const DRILL_METRICS: Metric<Overview['drills'][number]>[] = [
  [
    'holdfast_drill_last_passed_timestamp_seconds',
    'Time at which the drill last passed',
    ({ lastPassed }) => toEpochSeconds(lastPassed?.at),
  ],
]

const SCHEDULE_METRICS: Metric<Overview['schedules'][number]>[] = [
  [
    'holdfast_schedule_missed',
    '1 if a schedule is more than an hour overdue, else 0',
    ({ missedAt }) => missedAt !== undefined,
  ],
]

const CERTIFICATE_METRICS: Metric<Overview['certificates'][number]>[] = [
  [
    'holdfast_certificate_expiry_timestamp_seconds',
    'Expiry time of a configured certificate',
    ({ endsAt }) => toEpochSeconds(endsAt),
  ],
]

/** Renders the overview in the Prometheus text format. */
export async function renderMetrics(overview: Overview): Promise<{ contentType: string; text: string }> {
  const registry = new Registry()
  // A label has the name of a property that identifies an item.
  const addLabeled = <Label extends string, T extends Record<Label, string>>(
    label: Label | Label[],
    items: readonly T[],
    metrics: Metric<NoInfer<T>>[],
  ) => {
    const labelNames = Array.isArray(label) ? label : [label]
    for (const [name, help, read] of metrics) {
      const gauge = new Gauge<string>({ name, help, labelNames, registers: [registry] })
      for (const item of items) {
        const value = read(item)
        if (value !== undefined) gauge.labels(...labelNames.map((key) => item[key])).set(Number(value))
      }
    }
  }
  const readableSources = overview.sources.filter(({ isUnknown }) => !isUnknown)
  addLabeled('source', readableSources, SOURCE_METRICS)
  addLabeled('source', overview.sources, SOURCE_HEALTH_METRICS)
  const siteLosses = overview.sources.flatMap(({ source, withoutSite = [] }) =>
    withoutSite.map((outcome) => ({ ...outcome, source })),
  )
  addLabeled(['source', 'site'], siteLosses, SITE_METRICS)
  addLabeled('repository', overview.repositories, REPOSITORY_METRICS)
  addLabeled('group', overview.groups, GROUP_METRICS)
  addLabeled('drill', overview.drills, DRILL_METRICS)
  addLabeled('schedule', overview.schedules, SCHEDULE_METRICS)
  addLabeled('file', overview.certificates, CERTIFICATE_METRICS)

  const single = (name: string, help: string, value: number) =>
    new Gauge({ name, help, registers: [registry] }).set(value)
  single('holdfast_health', `Health of the installation: ${HEALTH_HELP}`, HEALTH_VALUES[overview.health])
  const help = '1 for each reason why the installation is not healthy'
  const reasons = new Gauge({
    name: 'holdfast_health_reason',
    help,
    labelNames: ['reason', 'subject'],
    registers: [registry],
  })
  for (const { code, subject = '' } of overview.reasons) reasons.set({ reason: code, subject }, 1)
  single(
    'holdfast_runs_waiting',
    'Number of runs that are waiting for an operator',
    overview.waiting.filter(({ run }) => !isAwaitingConfirmation(run)).length,
  )
  const problems = overview.problems.length + Object.keys(overview.unreachable).length
  single('holdfast_repository_problems', 'Number of untrusted records and unreachable repositories', problems)
  single('holdfast_temporal_up', '1 if Temporal is reachable, else 0', overview.temporal === undefined ? 1 : 0)
  return { contentType: registry.contentType, text: await registry.metrics() }
}

const toEpochSeconds = (time: string | undefined): number | undefined =>
  time === undefined ? undefined : Date.parse(time) / 1000
