/** Registers the routes of the web UI: its pages and its form handlers. */
import type { FastifyInstance } from 'fastify'
import type { z } from 'zod'
import { requireRoleToConfirm, toActor, type UpdateName } from '../roles.ts'
import { WORKFLOWS, type WorkflowType } from '../../contract/inputs.ts'
import { UPDATES } from '../../contract/updates-and-signals.ts'
import { errors, messageOf } from '../../core/errors.ts'
import { cancelRun, confirmRun } from '../../temporal/runs/control.ts'
import type { WebContext } from '../api.ts'
import { startRunAs } from '../start-run.ts'
import { updateRunAs } from '../update-run.ts'
import { addEventsRoute } from '../live-updates.ts'
import { addAuditPage } from './audit.ts'
import { addDiagnosticsPage } from './diagnostics.ts'
import { addGroupPages } from './failover-group.ts'
import { addInstancesPage } from './instances.ts'
import { addKeptDatabasesPage } from './kept-databases.ts'
import { addScheduleRoutes } from './policies.ts'
import { addOverviewPage } from './overview.ts'
import { addReportPages } from './reports.ts'
import { addRepositoriesPage } from './repositories.ts'
import { addRestorePage, applyRestoreScope } from './restore.ts'
import { addRunPage } from './run.ts'
import { addRunsPage } from './runs.ts'
import { addSourcePage } from './source.ts'
import { addTableHistoryPage } from './table-history.ts'
import { toKebabCase, runPagePath } from '../../contract/urls.ts'
import { splitNames } from '../../core/sql-lexer.ts'
import { UPDATE_EFFECTS, WORKFLOW_EFFECTS } from '../effects.ts'

/** Registers the routes that render pages. */
export function addPageRoutes(server: FastifyInstance, context: WebContext): void {
  addOverviewPage(server, context)
  addSourcePage(server, context)
  addRestorePage(server, context)
  addTableHistoryPage(server, context)
  addKeptDatabasesPage(server, context)
  addScheduleRoutes(server, context)
  addGroupPages(server, context)
  addRunsPage(server, context)
  addRunPage(server, context)
  addInstancesPage(server, context)
  addRepositoriesPage(server, context)
  addReportPages(server, context)
  addAuditPage(server, context)
  addDiagnosticsPage(server, context)
  server.setNotFoundHandler(async ({ url }) => {
    throw errors.notFound(`There is no page ${url}`, { object: url, next: 'choose one on the start page' })
  })
  addEventsRoute(server, context.state, context.config.access)
}

/** A field that a form sends several times, such as a group of checkboxes, is a list. */
type FormFields = Record<string, string | string[]>
type FormRequest = { Body: FormFields; Params: { run: string } }

/** Registers the form handlers. Each handler starts or changes a run, and then redirects to the page of that run. */
export function addFormRoutes(server: FastifyInstance, { client, config, services }: WebContext): void {
  for (const type of Object.keys(WORKFLOWS) as WorkflowType[])
    server.post<FormRequest>(
      `/start/${toKebabCase(type)}`,
      { config: { effect: WORKFLOW_EFFECTS[type] } },
      async ({ body, person }, reply) => {
        const { once, ...fields } = body ?? {}
        const input = parseFormInput(type, fields)
        const run = await startRunAs(
          { client, config, services },
          person,
          type,
          input,
          once && JSON.stringify([once, fields]),
        )
        return reply.redirect(runPagePath(run.workflowId), 303)
      },
    )

  for (const update of Object.keys(UPDATES) as UpdateName[])
    server.post<FormRequest>(
      `/runs/:run/${toKebabCase(update)}`,
      { config: { effect: UPDATE_EFFECTS[update] } },
      async (request, reply) => {
        await updateRunAs({ client, config }, request.person, { run: request.params.run, update, body: request.body })
        return reply.redirect(runPagePath(request.params.run), 303)
      },
    )

  const options = { config: { effect: 'operates' } } as const
  server.post<FormRequest>('/runs/:run/confirm', options, async ({ params: { run }, body, person }, reply) => {
    const confirmation = { ...toActor(person), preview: Number(body?.['preview']) }
    await confirmRun(await client(), run, confirmation, {
      authorize: (...request) => requireRoleToConfirm(person, ...request),
    })
    return reply.redirect(runPagePath(run), 303)
  })

  server.post<FormRequest>('/runs/:run/cancel', options, async ({ params: { run } }, reply) => {
    await cancelRun(await client(), run)
    return reply.redirect(runPagePath(run), 303)
  })
}

/**
 * Converts form fields to the input of the workflow `type`. Empty fields are omitted, `target.time` becomes a nested
 * property, and `parts[]` becomes a list split at commas outside double quotes. Text that the workflow accepts is never
 * converted, so a database may be named `true` or `[old]`.
 *
 * @throws INPUT_INVALID if a field contains malformed JSON.
 */
export function parseFormInput(type: WorkflowType, fields: FormFields): Record<string, unknown> {
  const schemas: Record<string, z.ZodType> = WORKFLOWS[type].schema.shape
  const input: Record<string, unknown> = {}
  for (const [name, value] of Object.entries(fields)) {
    const text = [value].flat().filter(Boolean).join()
    if (text === '') continue
    const [outer = name, inner] = name.split('.')
    if (name.endsWith('[]')) input[name.slice(0, -2)] = splitNames(text)
    else if (Object.hasOwn(schemas, name) && schemas[name]?.safeParse(text).success) input[name] = text
    else if (inner === undefined) input[outer] = parseFieldValue(name, text)
    else input[outer] = { ...(input[outer] as object | undefined), [inner]: parseFieldValue(name, text) }
  }
  return FORM_CONVERSIONS[type]?.(input) ?? input
}

/**
 * The conversions of the forms whose fields differ from the input of their workflow. A field name can mean something
 * else in other forms.
 */
const FORM_CONVERSIONS: Partial<Record<WorkflowType, typeof applyRestoreScope>> = {
  restore: applyRestoreScope,
  pointInTimeRecovery: applyRestoreScope,
}

/**
 * Converts the text of a form field to a boolean, a JSON value or a string. JSON values come from hidden fields that
 * repeat the input of an earlier run.
 */
function parseFieldValue(name: string, text: string): unknown {
  if (text === 'true' || text === 'false') return text === 'true'
  try {
    return /^[[{]/.test(text) ? JSON.parse(text) : text
  } catch (cause) {
    throw errors.inputInvalid(`The form field ${name} is not valid: ${messageOf(cause)}`, { object: name, cause })
  }
}
