/** Exports the overview as Prometheus metrics. Users' alert rules depend on the metric names. */
import { Gauge, Registry } from 'prom-client'
import { isGroupReady } from '../status/failover-groups.ts'
import type { Health, Overview } from '../status/health.ts'

/** Pairs of a label value and a sample. Undefined samples are omitted. */
type LabeledValues = readonly (readonly [name: string, value: number | undefined])[]

/** The values of `holdfast_health` and `holdfast_source_health`. Only 5 is healthy. */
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
const HEALTH_HELP = '5 recoverable, 4 at risk or not within the objectives, 3 stale, 2 unverified, 1 never backed up, 0 failing, -1 unknown'

/** Renders the overview in the Prometheus text format. */
export async function renderMetrics(overview: Overview): Promise<{ contentType: string; text: string }> {
  const registry = new Registry()
  const gauge = (label: string) => (name: string, help: string, values: LabeledValues) => {
    const one = new Gauge({ name, help, labelNames: [label], registers: [registry] })
    for (const [labelled, value] of values) if (value !== undefined) one.set({ [label]: labelled }, value)
  }
  addSources(gauge('source'), overview)
  addRepositories(gauge('repository'), overview)
  addGroups(gauge('group'), overview)
  addSchedules(gauge('schedule'), overview)
  const ends: LabeledValues = overview.certificates.map(({ file, endsAt }) => [file, toEpochSeconds(endsAt)])
  gauge('file')('holdfast_certificate_end_timestamp_seconds', 'When a certificate ends that the configuration names', ends)
  const single = (name: string, help: string, value: number) => new Gauge({ name, help, registers: [registry] }).set(value)
  single('holdfast_health', `Health of the installation: ${HEALTH_HELP}`, HEALTH_VALUES[overview.health])
  const help = '1 for each reason why the installation is not healthy'
  const reasons = new Gauge({ name: 'holdfast_health_reason', help, labelNames: ['reason', 'subject'], registers: [registry] })
  for (const { code, subject = '' } of overview.reasons) reasons.set({ reason: code, subject }, 1)
  single('holdfast_runs_waiting', 'Runs that wait for a person', overview.waiting.length)
  const problems = overview.problems.length + Object.keys(overview.silent).length
  single('holdfast_problems', 'Records that cannot be trusted, and repositories that do not answer', problems)
  single('holdfast_temporal_up', '1 if Temporal answers, else 0', overview.temporal === undefined ? 1 : 0)
  return { contentType: registry.contentType, text: await registry.metrics() }
}

type AddGauge = (name: string, help: string, values: LabeledValues) => void

function addSources(add: AddGauge, { sources }: Overview): void {
  const of = (value: (source: Overview['sources'][number]) => number | undefined): LabeledValues =>
    sources.filter(({ isUnknown }) => !isUnknown).map((source) => [source.source, value(source)])
  const newest = of(({ newestAt }) => toEpochSeconds(newestAt))
  const verified = of((source) => toEpochSeconds(source.verified?.at))
  add('backup_last_success_timestamp_seconds', 'When the newest recovery point was taken', newest)
  add(
    'backup_size_bytes',
    'Size of the newest recovery point, before compression',
    of(({ sizeBytes }) => sizeBytes),
  )
  add(
    'backup_duration_seconds',
    'How long it took to take the newest recovery point',
    of(({ backupSeconds }) => backupSeconds),
  )
  add('holdfast_last_verified_timestamp_seconds', 'The moment that the newest verified recovery point leads back to', verified)
  add(
    'holdfast_restore_seconds',
    'How long the last verified restore took',
    of(({ restoreSeconds }) => restoreSeconds),
  )
  add(
    'holdfast_restore_objective_seconds',
    'How long it may take: objectives.rto',
    of(({ rtoSeconds }) => rtoSeconds),
  )
  add(
    'holdfast_loss_seconds',
    'What would be lost now, at most',
    of(({ lossSeconds }) => lossSeconds),
  )
  add(
    'holdfast_loss_objective_seconds',
    'How much may be lost: objectives.rpo',
    of(({ rpoSeconds }) => rpoSeconds),
  )
  add(
    'holdfast_recovery_points',
    'Recovery points that there are',
    of(({ points }) => points),
  )
  add(
    'holdfast_log_gaps',
    'Holes in the archived log: moments in them cannot be recovered',
    of(({ logGaps }) => logGaps),
  )
  const health: LabeledValues = sources.map((source) => [source.source, HEALTH_VALUES[source.health]])
  add('holdfast_source_health', HEALTH_HELP, health)
}

function addRepositories(add: AddGauge, { repositories }: Overview): void {
  const used: LabeledValues = repositories.map(({ repository, usedBytes }) => [repository, usedBytes])
  const limits: LabeledValues = repositories.map(({ repository, warnBytes, capBytes }) => [repository, warnBytes ?? capBytes])
  add('holdfast_repository_bytes', 'Bytes of the recovery points in a repository', used)
  add('holdfast_repository_limit_bytes', 'What the configuration allows it before it warns', limits)
}

const readyValue = (ready: boolean | undefined): number | undefined => (ready === undefined ? undefined : ready ? 1 : 0)

function addGroups(add: AddGauge, { groups }: Overview): void {
  const of = (value: (checked: NonNullable<Overview['groups'][number]['checked']>) => number | undefined): LabeledValues =>
    groups.map(({ group, checked }) => [group, checked && value(checked)])
  add(
    'holdfast_group_ready',
    '1 if the last checks of the failover group passed, else 0',
    groups.map((group) => [group.group, readyValue(isGroupReady(group))]),
  )
  add(
    'holdfast_replication_lag_seconds',
    'How far the standby was behind at the last checks',
    of(({ lagSeconds }) => lagSeconds),
  )
  add(
    'holdfast_replication_lag_bytes',
    'The same, in bytes of WAL',
    of(({ lagBytes }) => lagBytes),
  )
  add(
    'holdfast_replication_lag_limit_bytes',
    'The lag up to which a failover is done without asking',
    of(({ maxLagBytes }) => maxLagBytes),
  )
  add(
    'holdfast_replication_lag_limit_seconds',
    'The same, where the limit is a time',
    of(({ maxLagSeconds }) => maxLagSeconds),
  )
}

function addSchedules(add: AddGauge, { schedules }: Overview): void {
  const missed: LabeledValues = schedules.map(({ schedule, missedAt }) => [schedule, missedAt === undefined ? 0 : 1])
  add('holdfast_schedule_missed', '1 if a schedule was due more than an hour ago and has not run since, else 0', missed)
}

const toEpochSeconds = (when: string | undefined): number | undefined => (when === undefined ? undefined : Date.parse(when) / 1000)
