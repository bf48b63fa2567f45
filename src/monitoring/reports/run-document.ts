/** Arranges the report of a run for people: first the verdict and what to fix, then the evidence. */
import type { Config } from '../../config/schema.ts'
import type { MeasuredRecovery, ObjectiveResult, RecoveryMeasurement } from '../../contract/drills.ts'
import { isHoldfastCommand } from '../../core/shell.ts'
import { formatRecordedName } from '../../core/person-names.ts'
import { capitalize, plural } from '../../core/format.ts'
import { formatSeconds } from '../../core/measurement.ts'
import {
  formatUtcTime,
  type Report,
  type ReportBlock,
  type ReportDocument,
  type ReportTone,
  type RichText,
  type TextSpan,
} from './document.ts'
import { findRecordedRun } from './find-run.ts'
import type { Fix, ReportedCheck } from './run-findings.ts'
import { buildRunReport, formatLoss, type RunReport, type RunVerdict } from './run-report.ts'
import type { TimelineEvent } from './run-timeline.ts'
import type { CatalogProvider } from '../../repository/catalog/catalog.ts'

/** Reads the report of a run. See {@link findRecordedRun} for `name` and the errors. */
export async function readRunReport(
  services: CatalogProvider,
  config: Config,
  name: string,
): Promise<Report & { data: RunReport }> {
  const { run, gaps } = await findRecordedRun(services, config, name)
  const data = buildRunReport(run, gaps)
  return { data, document: toRunDocument(data) }
}

export const VERDICT_LABELS: Record<RunVerdict, readonly [ReportTone, label: string]> = {
  passed: ['good', 'Passed'],
  succeeded: ['good', 'Succeeded'],
  degraded: ['warn', 'Completed with problems'],
  failed: ['bad', 'Failed'],
  cancelled: ['neutral', 'Cancelled'],
  interrupted: ['warn', 'Interrupted'],
}

function toRunDocument(report: RunReport): ReportDocument {
  const { title, verdict, startedAt, seconds, fixes, checks, answers = [], skipped, notes, cleanup, plan } = report
  const [tone, label] = VERDICT_LABELS[verdict]
  const answerRows = answers.map(({ question, askedOf, answer, by, seconds }): RichText[] => [
    question,
    askedOf.join(', '),
    answer ?? { status: 'Not answered', tone: 'bad' },
    by ?? '',
    seconds === undefined ? '' : formatSeconds(seconds),
  ])
  const noFixes = report.drill
    ? 'The tested parts showed no problem. The section “Not tested” lists the other parts.'
    : 'Nothing.'
  const cleanupStatus: TextSpan = cleanup?.ok
    ? { status: 'Complete.', tone: 'good' }
    : { status: 'Incomplete.', tone: 'bad' }
  return {
    title,
    subtitle: `Started ${formatUtcTime(startedAt)}, ran for ${formatSeconds(seconds)}`,
    summary: { tone, headline: `${label}.`, text: summarize(report) },
    sections: [
      {
        heading: 'What to fix',
        blocks: [fixes.length > 0 ? { list: fixes.map(formatFix), isNumbered: true } : { paragraph: noFixes }],
      },
      { heading: 'Recovery time and data loss', blocks: describeObjectives(report) },
      {
        heading: 'Request and approval',
        blocks: [describeRequest(report), plan && { subheading: 'Plan' }, { list: plan?.text ?? [] }],
      },
      {
        heading: 'Checks',
        blocks: [{ columns: ['Check', 'Result', 'Expected', 'Found'], rows: checks.map(formatCheck) }],
      },
      {
        heading: 'Answers',
        blocks: [{ columns: ['Question', 'Asked of', 'Answer', 'By', 'After'], rows: answerRows }],
      },
      { heading: 'Timeline', blocks: [describeTimeline(report)] },
      {
        heading: report.drill ? 'Not tested' : 'What was skipped',
        blocks: [skipped.length > 0 ? { list: skipped.map(toSentence) } : undefined],
      },
      { heading: 'Clean-up', blocks: [cleanup && { paragraph: [cleanupStatus, ` ${toSentence(cleanup.detail)}`] }] },
      { heading: 'Notes', blocks: [{ list: notes }] },
      { heading: 'Post-mortem outline', blocks: outlinePostMortem(report) },
      { heading: 'Source of this report', blocks: describeEvidence(report) },
    ],
  }
}

/** Adds a full stop, except after a command. The first letter is kept, because it may belong to a name. */
const toSentence = (text: string): string => (/[.!?]$|holdfast [^.]*$/.test(text) ? text : `${text}.`)

function summarize({
  summary,
  interruptedBy,
  failure,
  checks,
  answers,
  recoveries,
  fixes,
  evidence,
}: RunReport): string {
  const passed = checks.filter(({ ok }) => ok).length
  const sentences = [
    failure && !summary.includes(failure.reason) && failure.reason,
    interruptedBy && `The drill gave way to a real run: ${interruptedBy}`,
    summary,
    ...recoveries.slice(0, MAX_SUMMARIZED_RECOVERIES).map(summarizeRecovery),
    checks.length > 0 && !answers && `${passed} of ${plural(checks.length, 'check')} passed`,
    fixes.length > 0 && `${plural(fixes.length, 'item')} to fix`,
    evidence.gaps.length > 0 && 'This report may be incomplete: see its last section',
  ]
  return sentences.flatMap((sentence) => (sentence ? toSentence(sentence) : [])).join(' ')
}

/** The drill of a large set has too many recoveries for a summary. */
const MAX_SUMMARIZED_RECOVERIES = 3

function summarizeRecovery({ kind: recovery, name, measurement: { rto, rpo } }: MeasuredRecovery): string | undefined {
  const rate = (kind: string, { met, objectiveSeconds = 0 }: ObjectiveResult) =>
    met === undefined ? '' : ` (${kind} of ${formatSeconds(objectiveSeconds)} ${met ? 'met' : 'missed'})`
  if (rto.seconds === undefined) return undefined
  return `The ${name} had a recovery time of ${formatSeconds(rto.seconds)}${rate('RTO', rto)}, and ${summarizeLoss(recovery, rpo)}${rate('RPO', rpo)}`
}

function summarizeLoss(kind: MeasuredRecovery['kind'], { rows, seconds }: RecoveryMeasurement['rpo']): string {
  if (rows !== undefined)
    return rows === 0 && !seconds
      ? 'lost nothing'
      : `lost ${plural(rows, 'row')}${seconds ? ` in ${formatSeconds(seconds)} of writes` : ''}`
  if (seconds === undefined) return 'its data loss was not measured'
  // A restore to a new instance loses no live data.
  return kind === 'restore' ? `its data was ${formatSeconds(seconds)} old` : `lost ${formatSeconds(seconds)} of writes`
}

function formatFix({ problem, next }: Fix): RichText {
  if (next === undefined) return toSentence(problem)
  return [
    `${toSentence(problem)} `,
    { strong: 'Next:' },
    ' ',
    isHoldfastCommand(next) ? { code: next } : toSentence(next),
  ]
}

function describeObjectives({ recoveries }: RunReport): ReportBlock[] {
  if (recoveries.length === 0) return []
  const blocks = recoveries.flatMap(({ name, measurement: { rto, rpo } }): ReportBlock[] => {
    const waiting =
      rto.waitingSeconds > 0
        ? `of which ${formatSeconds(rto.waitingSeconds)} waiting for people`
        : 'no waiting for people'
    const time = rto.seconds === undefined ? undefined : `${formatSeconds(rto.seconds)}, ${waiting}`
    const loss = formatLoss(rpo)
    const uncounted =
      rpo.rows === undefined ? '; rows not counted' : rpo.seconds === undefined ? '; time not measured' : ''
    const rows = [
      formatObjective('Recovery time (RTO)', time, rto),
      formatObjective('Data loss (RPO)', loss && loss + uncounted, rpo),
    ]
    const table = { columns: ['Measure', 'Result', 'Measured', 'Objective', 'Basis'], rows }
    return recoveries.length > 1 ? [{ subheading: capitalize(name) }, table] : [table]
  })
  return [
    {
      paragraph:
        'The RTO is the longest acceptable recovery time. The RPO is the longest acceptable period of lost writes.',
    },
    ...blocks,
  ]
}

function formatObjective(
  label: string,
  measured: string | undefined,
  { seconds, objectiveSeconds, met, basis }: ObjectiveResult,
): RichText[] {
  const unrated: TextSpan = { status: seconds === undefined ? 'Not measured' : 'No objective', tone: 'neutral' }
  const result: TextSpan = met === undefined ? unrated : { status: met ? 'Met' : 'Missed', tone: met ? 'good' : 'bad' }
  return [label, result, measured ?? '', objectiveSeconds === undefined ? '' : formatSeconds(objectiveSeconds), basis]
}

function describeRequest({
  requestedBy,
  authentication,
  schedule,
  reason,
  approvals,
  timeline,
  drill,
  scenario,
  host,
}: RunReport): ReportBlock {
  const wasAsked = timeline.some(({ id }) => id === 'approval' || id === 'confirmation')
  const approvers = approvals.map(({ actor, authentication, at, reason, run }): [string, RichText] => [
    'Approved by',
    `${formatRecordedName(actor, authentication)} at ${formatUtcTime(at)}${run ? `, for: ${run}` : ''}${reason ? ` (${reason})` : ''}`,
  ])
  const requester = requestedBy ? formatRecordedName(requestedBy, authentication) : 'not recorded'
  const facts: [string, RichText | undefined][] = [
    ['Requested by', schedule ? `the schedule ${schedule}` : requester],
    ['Reason', reason ?? 'none given'],
    ...approvers,
    ['Approved by', approvals.length > 0 ? undefined : wasAsked ? 'nobody' : 'nobody; the run asked for no approval'],
    ['Drill', drill?.name],
    ['Due', drill?.dueAt && formatUtcTime(drill.dueAt)],
    ['Scenario', scenario],
    ['Ran on the host', host],
  ]
  return { facts: facts.filter((fact): fact is [string, RichText] => fact[1] !== undefined) }
}

function formatCheck({ name, ok, expected, found, isAdvisory }: ReportedCheck): RichText[] {
  const failed: TextSpan = isAdvisory ? { status: 'Warning', tone: 'warn' } : { status: 'Failed', tone: 'bad' }
  return [name, ok ? { status: 'Passed', tone: 'good' } : failed, expected, found]
}

const EVENT_STATUSES: Partial<Record<NonNullable<TimelineEvent['status']>, TextSpan>> = {
  failed: { status: 'Failed.', tone: 'bad' },
  stopped: { status: 'Stopped.', tone: 'neutral' },
  skipped: { status: 'Skipped.', tone: 'warn' },
  undone: { status: 'Rollback.', tone: 'neutral' },
  refused: { status: 'Refused.', tone: 'warn' },
}

function describeTimeline({ startedAt, endedAt, timeline, verdict }: RunReport): ReportBlock {
  const events: TimelineEvent[] = [
    { at: startedAt, type: 'milestone', title: 'Start' },
    ...timeline,
    { at: endedAt, type: 'milestone', title: 'End', detail: VERDICT_LABELS[verdict][1] },
  ]
  const spansDays = startedAt.slice(0, 10) !== endedAt.slice(0, 10)
  const rows = events.map(({ at, type, run, title, status, seconds, detail = '' }): RichText[] => {
    const label = status && EVENT_STATUSES[status]
    const event = run ? `${run}: ${title}` : title
    return [
      formatUtcTime(at).slice(spansDays ? 0 : 11, 19),
      type === 'step' || type === 'wait' ? event : { strong: event },
      seconds ? formatSeconds(seconds) : '',
      label ? [label, detail && ` ${detail}`] : detail,
    ]
  })
  return { columns: ['Time (UTC)', 'Event', 'Duration', 'Details'], rows }
}

function outlinePostMortem({ drill, workflow, fixes, timeline }: RunReport): ReportBlock[] {
  const waited = timeline.some(({ type }) => type === 'wait' || type === 'action')
  const incident: [string, string][] = [
    [
      'Impact',
      'Which users and services were affected, and for how long? Did error rates and performance return to normal?',
    ],
    [
      'Cause',
      `What made this ${workflow.startsWith('fail') ? workflow : 'restore'} necessary, and what would have prevented it?`,
    ],
    ['Detection', 'When did the problem begin, when was it noticed, and by an alert or by a person?'],
    ['Communication', 'When were the on-call team and the customers told? Was the status page updated?'],
  ]
  const exercise: [string, string][] = [
    ['Realism', 'What would differ in a real disaster? Who or what might be unavailable then?'],
  ]
  const facts: [string, string][] = [
    ...(drill ? exercise : incident),
    [
      'Response',
      `What went well, and what did not?${waited ? ' Were the right people reachable, with the facts that they needed?' : ''}`,
    ],
    [
      'Actions',
      fixes.length > 0
        ? 'Who owns each item under “What to fix”, and by when?'
        : 'What should change, who owns it, and by when?',
    ],
    ['Review', 'Who reviewed this report, and when?'],
  ]
  return [{ paragraph: 'Holdfast cannot answer these questions. Discuss them in the review.' }, { facts }]
}

function describeEvidence({
  runId,
  workflowId,
  drill,
  plan,
  evidence: { repository, writer, number, gaps },
}: RunReport): ReportBlock[] {
  const hash = drill?.planHash ?? plan?.hash
  const facts: [string, RichText][] = [
    ['Audit record', `number ${number} of ${writer} in the repository ${repository}; its signature is valid`],
    ['Run ID', { code: runId }],
    ['Workflow ID', { code: workflowId }],
  ]
  if (hash) facts.push(['Plan hash', { code: hash }])
  return [{ facts }, { list: gaps.map((gap) => toSentence(capitalize(gap))) }]
}
