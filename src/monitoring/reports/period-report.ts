/**
 * Builds the report on a period, with the evidence that auditors ask for. It states facts, and claims no compliance
 * with any standard.
 */
import type { Config } from '../../config/schema.ts'
import { capitalize, formatDuration, formatTruncatedList, plural } from '../../core/format.ts'
import { formatRecordedName } from '../../core/person-names.ts'
import type { RepositoryOpener } from '../../repository/catalog/audit-replication.ts'
import { describeChain, listIntegrityProblems, isChainDamaged } from './audit-integrity.ts'
import { findDatabasesWithoutSource, readSourceCoverage } from './backup-coverage.ts'
import { formatUtcTime, type Report, type ReportDocument, type ReportSection, type RichText } from './document.ts'
import type { Period } from './period.ts'
import {
  listRecoveries,
  readPeriodRuns,
  summarizeBackups,
  summarizeFailures,
  summarizeVerificationHosts,
  toIsoTime,
} from './period-runs.ts'
import { compareTestsWithSchedules, type TestAttendance } from './period-tests.ts'
import { runName } from '../../results/run-name.ts'

/**
 * Reads and verifies the audit log from the start of the period, and asks each PostgreSQL server for its databases.
 * Needs no Temporal server.
 */
export async function buildPeriodReport(services: RepositoryOpener, config: Config, period: Period): Promise<Report> {
  const data = await collectEvidence(services, config, period)
  const sections = [
    describeCoverage,
    describeGaps,
    describeBackups,
    describeTests,
    describeRecoveries,
    describeFailures,
    describeHosts,
  ]
  const document: ReportDocument = {
    title: 'Backups and recovery tests',
    subtitle: `${formatUtcTime(data.since)} to ${formatUtcTime(data.until)}. Created ${formatUtcTime(data.createdAt)}.`,
    summary: summarize(data),
    sections: [...sections, describeAuditLog].map((describe) => describe(data)).concat(LIMITS),
  }
  return { data, document }
}

type Evidence = Awaited<ReturnType<typeof collectEvidence>>

async function collectEvidence(services: RepositoryOpener, config: Config, period: Period) {
  const [{ runs, auditLog, recordedSince }, sources, otherDatabases] = await Promise.all([
    readPeriodRuns(services, config, period),
    readSourceCoverage(services, config),
    findDatabasesWithoutSource(config),
  ])
  const recorded = { ...period, since: recordedSince }
  const tests = compareTestsWithSchedules(config, runs, recorded)
  return {
    ...{ since: toIsoTime(period.since), until: toIsoTime(period.until), recordedSince: toIsoTime(recordedSince) },
    createdAt: new Date().toISOString(),
    sources,
    notBackedUp: [...sources.flatMap(({ gaps }) => gaps), ...otherDatabases],
    backups: summarizeBackups(config, runs, recorded),
    tests,
    recoveries: listRecoveries(runs),
    failures: summarizeFailures(config, runs),
    verifications: summarizeVerificationHosts(runs),
    auditLog,
  }
}

const sum = <T>(items: readonly T[], count: (item: T) => number): number =>
  items.reduce((total, item) => total + count(item), 0)
const formatDate = (at: string | undefined): string => at?.slice(0, 10) ?? 'none'
const formatMinute = (at: string): string => at.slice(0, 16).replace('T', ' ')
/** Shows a count of problems, and emphasizes it unless it is zero. */
const flagCount = (count: number): RichText => (count === 0 ? '0' : { status: String(count), tone: 'bad' })

function describeAuditFault({ chains }: Evidence['auditLog']): string {
  if (chains.some(isChainDamaged)) return 'The audit log is damaged'
  const hasNewerRecords = chains.some(({ problems }) => problems.length > 0)
  return hasNewerRecords
    ? 'Upgrade Holdfast: the audit log has records of a newer version'
    : 'The audit log was not read completely'
}

function summarize({ sources, backups, tests, failures, auditLog, notBackedUp }: Evidence): ReportDocument['summary'] {
  const due = sum(tests, ({ due, pendingAt }) => due - (pendingAt ? 1 : 0))
  const passed = sum(tests, ({ passed }) => passed)
  const unresolved = failures.filter(({ resolvedAt }) => resolvedAt === undefined).length
  const withoutBackup = backups.filter(({ completed }) => completed === 0).length
  const unverified = sources.filter(({ newestVerifiedAt }) => newestVerifiedAt === undefined).length
  const findings = [
    !auditLog.ok && `${describeAuditFault(auditLog)}, so runs may be missing from this report.`,
    withoutBackup > 0 && `${plural(withoutBackup, 'source')} had no backup in the period.`,
    unverified > 0 &&
      `${plural(unverified, 'source')} ${unverified === 1 ? 'has' : 'have'} no verified recovery point.`,
    passed < due && `${plural(due - passed, 'due test')} failed or did not run.`,
    unresolved > 0 && `${plural(unresolved, 'failure')} had no later success.`,
  ].filter((finding) => finding !== false)
  const totals = [
    `${plural(
      sum(backups, ({ completed }) => completed),
      'backup',
    )} completed, and ${plural(
      sum(failures, ({ count }) => count),
      'run',
    )} failed.`,
    due === 0 ? 'No test was due.' : `${passed} of ${plural(due, 'due test')} passed.`,
    ...(notBackedUp.length > 0 ? ['Some data is not backed up; see below.'] : []),
  ]
  const headline = findings.length === 0 ? 'No open findings.' : `${plural(findings.length, 'finding')}.`
  return {
    tone: findings.length === 0 ? 'good' : auditLog.ok ? 'warn' : 'bad',
    headline,
    text: [...findings, ...totals].join(' '),
  }
}

function describeCoverage({ sources }: Evidence): ReportSection {
  const rows = sources.map(
    ({ source, driver, schedules, repositories, points, oldestAt, newestVerifiedAt, isEncrypted }): RichText[] => [
      source,
      driver,
      Object.entries(schedules)
        .map(([job, calendar]) => `${job}: ${calendar}`)
        .join('; ') || 'none of its own',
      repositories.join(', '),
      isEncrypted === undefined ? 'unknown' : isEncrypted ? 'yes' : 'no',
      oldestAt ? `${points}, since ${formatDate(oldestAt)}` : String(points ?? 'unknown'),
      newestVerifiedAt ? formatDate(newestVerifiedAt) : { status: 'none', tone: 'bad' },
    ],
  )
  const columns = ['Source', 'Driver', 'Schedules', 'Repositories', 'Encrypted', 'Recovery points', 'Newest verified']
  return {
    heading: 'What is backed up',
    blocks: [{ paragraph: 'The state when this report was created.' }, { columns, rows }],
  }
}

function describeGaps({ notBackedUp }: Evidence): ReportSection {
  const paragraph =
    'Holdfast knows only the sources above, and the other databases on their PostgreSQL servers. Compare them with your list of assets.'
  return { heading: 'What is not backed up', blocks: [{ list: notBackedUp }, { paragraph }] }
}

function describeBackups({ backups, since, recordedSince }: Evidence): ReportSection {
  const rows = backups.map(({ source, completed, failed, longestGapSeconds }) => [
    source,
    String(completed),
    flagCount(failed),
    formatDuration(longestGapSeconds),
  ])
  const lateStart = `The audit log has no record before ${formatUtcTime(recordedSince)}. Gaps and due tests are counted from then.`
  return {
    heading: 'Backups in the period',
    blocks: [
      recordedSince > since ? { paragraph: lateStart } : undefined,
      { columns: ['Source', 'Completed', 'Failed', 'Longest time without a backup'], rows },
    ],
  }
}

const MAX_LISTED_TIMES = 12

function describeTests({ tests }: Evidence): ReportSection {
  const rows = tests.map(({ test, schedule, due, passed, failedAt, missedAt }) => [
    ...[test, schedule, String(due), String(passed)],
    ...[failedAt.length, missedAt.length].map(flagCount),
  ])
  const formatTimes = (times: readonly string[]) => formatTruncatedList(times.map(formatMinute), ', ', MAX_LISTED_TIMES)
  const listExceptions = ({ test, failedAt, missedAt, pendingAt }: TestAttendance) => [
    ...(failedAt.length > 0 ? [`${test} failed when it was due at ${formatTimes(failedAt)}.`] : []),
    ...(missedAt.length > 0 ? [`${test} did not run when it was due at ${formatTimes(missedAt)}.`] : []),
    ...(pendingAt
      ? [`${test} was due at ${formatMinute(pendingAt)}, and had not ended by the end of the period.`]
      : []),
  ]
  const paragraph =
    tests.length === 0
      ? 'The configuration schedules no verification and no drill.'
      : 'Due times follow from the current configuration. A test counts if it passed before it was due again, also if a person started it.'
  const columns = ['Test', 'Schedule', 'Due', 'Passed', 'Failed', 'Not run']
  return {
    heading: 'Tests that were due',
    blocks: [{ paragraph }, { columns, rows }, { list: tests.flatMap(listExceptions) }],
  }
}

const RESTORE_TARGETS: Record<string, string> = {
  'in-place': ', in place',
  'new-instance': ', to a new instance',
  server: ', to a server',
}

function describeRecoveries({ recoveries }: Evidence): ReportSection {
  const rows = recoveries.map(
    ({ at, workflow: type, subject, drill, scope, target = '', host, result, runId, ...run }): RichText[] => [
      formatMinute(at),
      type === 'drill'
        ? `${capitalize(scope ?? '')} drill of ${subject}${drill ? ` (${drill})` : ''}${host ? `, on ${host}` : ''}`
        : `${runName({ type, subject })}${RESTORE_TARGETS[target] ?? ''}`,
      run.requestedBy ? formatRecordedName(run.requestedBy, run.authentication) : 'not recorded',
      {
        status: result === 'passed' && type !== 'drill' ? 'completed' : result,
        tone: result === 'passed' ? 'good' : result === 'failed' ? 'bad' : 'neutral',
      },
      { code: runId },
    ],
  )
  const paragraph: RichText =
    rows.length === 0
      ? 'None ran in the period.'
      : [
          'For the checks, approvals and measured objectives of a drill, restore or failover: ',
          { code: 'holdfast report RUN' },
        ]
  return {
    heading: 'Drills, restores, failovers and downloads',
    blocks: [{ paragraph }, { columns: ['Ended', 'What', 'Requested by', 'Result', 'Run'], rows }],
  }
}

function describeFailures({ failures }: Evidence): ReportSection {
  const rows = failures.map(
    ({ workflow: type, subject, message = '', count, firstAt, lastAt, resolvedAt }): RichText[] => [
      runName({ type, subject }),
      count === 1 ? formatMinute(firstAt) : `${count} times, ${formatMinute(firstAt)} to ${formatMinute(lastAt)}`,
      message,
      resolvedAt ? formatMinute(resolvedAt) : { status: 'none', tone: 'bad' },
    ],
  )
  const none = rows.length === 0 ? { paragraph: 'The audit log has no failed run in the period.' } : undefined
  return { heading: 'Failures', blocks: [none, { columns: ['What', 'When', 'Last error', 'Next success'], rows }] }
}

function describeHosts({ verifications, sources }: Evidence): ReportSection {
  const rows = verifications.map(({ source, host, depth = '', count, lastAt }) => {
    const isSameHost = host !== undefined && sources.find((coverage) => coverage.source === source)?.dataHost === host
    return [
      source,
      host ?? 'not recorded',
      isSameHost ? 'yes' : 'not determined',
      depth,
      String(count),
      formatMinute(lastAt),
    ]
  })
  const paragraph =
    rows.length === 0
      ? 'No verification passed in the period.'
      : 'The depths restore and full restore the backup to a scratch instance; list and read check only the stored objects. A scratch instance is a separate process, which does not show that the restore was physically separate from the source.'
  const columns = ['Source', 'Host', 'Host of the source', 'Depth', 'Passed', 'Last']
  return { heading: 'Where verifications ran', blocks: [{ paragraph }, { columns, rows }] }
}

function describeAuditLog({ auditLog }: Evidence): ReportSection {
  const chains = auditLog.chains.map((chain) => describeChain(chain, auditLog))
  const paragraph: RichText = [
    'The signed records were checked from the start of the period. To check all of them: ',
    { code: 'holdfast audit verify' },
  ]
  return {
    heading: 'The audit log',
    blocks: [{ paragraph }, { list: [...chains, ...listIntegrityProblems(auditLog)] }],
  }
}

const LIMITS: ReportSection = {
  heading: 'What this report does not show',
  blocks: [
    {
      list: [
        'It is evidence for an audit, and makes no claim of compliance with any standard or regulation.',
        'A run that was terminated, or that could not reach its repository, has no record. It appears only as a gap or as a test that did not run.',
        'Changes of the schedules during the period are not known, and neither are the approved policy and the follow-up of failures.',
        'Times are in UTC, by the clocks of the workers.',
      ],
    },
  ],
}
