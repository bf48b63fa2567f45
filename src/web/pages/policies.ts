/** Describes the schedules and retention rules of a source in words, and pauses and resumes its schedules. */
import type { Client, ScheduleDescription } from '@temporalio/client'
import type { FastifyInstance } from 'fastify'
import { html } from 'ghtml'
import { z } from 'zod'
import { listSourceRepositories } from '../../config/lookup.ts'
import { resolveRetentionRules } from '../../config/merge-retention-settings.ts'
import type { Config, SourceConfig } from '../../config/schema.ts'
import { errors } from '../../core/errors.ts'
import { formatDuration, formatList, parseDurationSeconds, plural } from '../../core/format.ts'
import type { PointKind } from '../../core/points/ids.ts'
import { type KeepRules, SAFETY_BACKUP_DAYS } from '../../core/retention/retention-policy.ts'
import type { Calendar } from '../../core/time/schedule-calendar.ts'
import { listScheduledSources } from '../../monitoring/status/schedule-health.ts'
import { type DesiredSchedule, ignoreMissingSchedule, planSchedules } from '../../temporal/schedules.ts'
import type { WebContext } from '../api.ts'
import { hasRole, type Principal } from '../roles.ts'
import { sourcePagePath } from '../../contract/urls.ts'
import { actionBar, badge, bulletList, emptyState, panel, renderTable, renderTime } from './components.ts'
import { formDialog, inputField, postForm } from './forms.ts'
import { parseQuery } from './lists.ts'
import { KIND_LABELS } from './recovery-points.ts'
import { runName } from '../../results/run-name.ts'

const TIMEOUT_MS = 3_000

const listSourceSchedules = (config: Config, source: string): DesiredSchedule[] =>
  planSchedules(config).filter((schedule) => listScheduledSources(config, schedule).includes(source))

/**
 * Registers the forms that pause and resume a schedule of a source. The note of the Temporal schedule records the user
 * and the reason.
 */
export function addScheduleRoutes(server: FastifyInstance, { client, config, state }: WebContext): void {
  const fields = z.object({ schedule: z.string(), reason: z.string().max(500).default('no reason given') })
  for (const action of ['pause', 'resume'])
    server.post<{ Params: { source: string } }>(
      `/sources/:source/${action}`,
      { config: { effect: 'operates' } },
      async (request, reply) => {
        const { params, body, person } = request
        const { schedule: id, reason } = parseQuery(fields, body ?? {})
        if (!listSourceSchedules(config, params.source).some((schedule) => schedule.id === id))
          throw errors.notFound(`${params.source} has no schedule ${id}`, {
            object: id,
            next: 'choose one on the page of the source',
          })
        const handle = (await client()).schedule.getHandle(id)
        await (action === 'pause'
          ? handle.pause(`Paused by ${person.name}: ${reason}`)
          : handle.unpause(`Resumed by ${person.name}`))
        state.expire(Date.now())
        return reply.redirect(sourcePagePath(params.source), 303)
      },
    )
}

/** Renders the configured schedules of a source. Asks Temporal for their next runs, unless `connect` is undefined. */
export async function schedulesPanel(
  config: Config,
  source: string,
  person: Principal,
  connect?: () => Promise<Client>,
): Promise<string> {
  const schedules = listSourceSchedules(config, source)
  if (schedules.length === 0)
    return panel(
      'Schedules',
      emptyState('Nothing is scheduled', html`Add <code>schedules</code> to this source in holdfast.yaml.`),
    )
  const rows = schedules.map(async (schedule) => {
    // The health of the source already reports an unreachable Temporal server.
    const found = await connect?.()
      .then((client) => describeSchedule(client, schedule.id))
      .catch(() => undefined)
    return [
      html`<b>${describeTask(schedule)}</b>`,
      html`${describeCalendar(schedule.calendar, schedule.timezone)}`,
      renderNextRun(found),
      actionBar(
        typeof found === 'object' && hasRole(person, 'operator')
          ? renderPauseForm(source, schedule, found.state.paused)
          : '',
      ),
    ]
  })
  return panel('Schedules', renderTable('Schedules', ['Task', 'When', 'Next run', 'Actions'], await Promise.all(rows)))
}

const describeSchedule = async (client: Client, id: string): Promise<ScheduleDescription | 'missing'> =>
  (await client.withDeadline(Date.now() + TIMEOUT_MS, () =>
    client.schedule.getHandle(id).describe().catch(ignoreMissingSchedule),
  )) ?? 'missing'

function renderNextRun(found: ScheduleDescription | 'missing' | undefined): string {
  if (found === 'missing') return badge('warn', 'Not applied')
  if (found?.state.paused) return html`!${badge('warn', 'Paused')} <small class="quiet">${found.state.note}</small>`
  const next = found?.info.nextActionTimes[0]
  return next ? renderTime(next.toISOString()) : 'unknown'
}

function renderPauseForm(source: string, schedule: DesiredSchedule, isPaused: boolean): string {
  const path = sourcePagePath(source)
  const input = { schedule: schedule.id }
  if (isPaused) return postForm(`${path}/resume`, 'Resume', input)
  const form = postForm(
    `${path}/pause`,
    'Pause the schedule',
    input,
    inputField('reason', 'Reason', { required: true }),
    'primary',
  )
  const effect =
    'The schedule starts no runs until you resume it, and the status reports the pause. A run in progress continues.'
  return formDialog(schedule.id, 'Pause', `Pause: ${describeTask(schedule)}`, effect, form)
}

function describeTask({ workflowType: type, input: { kind, depth, to, set } }: DesiredSchedule): string {
  if (type === 'backup') return kind === 'scheduled' ? 'Backup' : `${KIND_LABELS[kind as PointKind]} backup`
  if (type === 'backupWhenDue') return 'Backup, if there are enough new entries'
  if (type === 'verifyRestore') return depth === 'read' ? 'Integrity check' : 'Verification'
  return type === 'replicate' ? `Replication to ${to}` : runName({ type, subject: set })
}

/** Describes a calendar, such as `Monday to Saturday at 02:00 UTC`. */
export function describeCalendar(
  { minute, hour, dayOfWeek, dayOfMonth, month, comment }: Calendar,
  timezone: string,
): string {
  const every = (step: number, unit: string) => `Every ${step === 1 ? unit : plural(step, unit)}`
  const pad = (value: number) => String(value).padStart(2, '0')
  if (Array.isArray(minute) || Array.isArray(hour) || Array.isArray(dayOfMonth)) return `Cron: ${comment} (${timezone})`
  if (typeof minute !== 'number') return every(minute.step, 'minute')
  if (typeof hour !== 'number') return `${every(hour.step, 'hour')}${minute === 0 ? '' : ` at :${pad(minute)}`}`
  const time = `at ${pad(hour)}:${pad(minute)} ${timezone}`
  const name = (day: string) => day.charAt(0) + day.slice(1).toLowerCase()
  if (dayOfMonth !== undefined)
    return `Day ${dayOfMonth} of ${month ? formatList(month.map(name)) : 'every month'} ${time}`
  const days = dayOfWeek?.map(({ start, end }) => (start === end ? name(start) : `${name(start)} to ${name(end)}`))
  return `${days ? formatList(days) : 'Every day'} ${time}`
}

/** Renders the retention rules of a source. Repositories with the same rules are described together. */
export function retentionPanel(source: SourceConfig): string {
  const describe = (repository: string) => {
    const { kinds = {}, pitrWindow, ...general } = resolveRetentionRules(source, repository)
    const byKind = Object.entries(kinds).map(
      ([kind, rules]) => `${KIND_LABELS[kind as PointKind]}: ${describeKeepRules(rules)}`,
    )
    const lines = [...byKind, `${byKind.length > 0 ? 'Other kinds' : 'Recovery points'}: ${describeKeepRules(general)}`]
    if (pitrWindow) lines.push(`Everything that point-in-time recovery needs for the last ${formatPeriod(pitrWindow)}`)
    return bulletList(lines)
  }
  const lists = [...Map.groupBy(listSourceRepositories(source), describe)].map(
    ([list, repositories]) => html`<div><h3>Kept in ${formatList(repositories)}</h3>!${list}</div>`,
  )
  const always = `The newest and the newest verified recovery point, and those on hold, are always kept. Safety backups are kept for ${SAFETY_BACKUP_DAYS} days.`
  return panel('Retention', html`!${lists}<p class="quiet">${always}</p>`)
}

const formatPeriod = (duration: string): string => formatDuration(parseDurationSeconds(duration))

/** Describes retention rules, such as `the newest 7 and one per month for 12 months`. */
function describeKeepRules({ keepLast, keepWithin, hourly, daily, weekly, monthly, yearly }: KeepRules): string {
  const periods = Object.entries({ hour: hourly, day: daily, week: weekly, month: monthly, year: yearly })
  return formatList([
    ...(keepLast ? [`the newest ${keepLast}`] : []),
    ...(keepWithin ? [`all of the last ${formatPeriod(keepWithin)}`] : []),
    ...periods.flatMap(([period, count]) => (count ? [`one per ${period} for ${plural(count, period)}`] : [])),
  ])
}
