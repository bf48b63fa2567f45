/** What the forms of the pages do: the same as the API, with the run's page as the answer. */
import type { FastifyInstance } from 'fastify'
import { roleToStart, roleToUpdate, type UpdateName } from '../access/roles.ts'
import { WORKFLOWS, type WorkflowType } from '../contract/inputs.ts'
import { UPDATES } from '../contract/messages.ts'
import { updateRun } from '../runs/steer.ts'
import { startRun } from '../runs/start.ts'
import { buildUpdateInput } from './api/runs.ts'
import { withActor } from './api/start.ts'
import { toKebabCase, runPagePath } from './paths.ts'
import type { WebContext } from './server.ts'

type FormFields = Record<string, string>

/** Registers the form handlers. They start or update a run like the API does, and then redirect to the page of the run. */
export function addFormRoutes(server: FastifyInstance, { client, config }: Pick<WebContext, 'client' | 'config'>): void {
  for (const type of Object.keys(WORKFLOWS) as WorkflowType[])
    server.post<{ Body: FormFields }>(
      `/start/${toKebabCase(type)}`,
      { config: { role: roleToStart(type) } },
      async ({ body, person }, reply) => {
        const { once, ...fields } = body ?? {}
        const idempotencyKey = once && JSON.stringify([person.name, once, fields])
        const run = await startRun(await client(), type, withActor(type, parseFormInput(fields), person), { idempotencyKey })
        return reply.redirect(runPagePath(run.workflowId), 303)
      },
    )

  for (const update of Object.keys(UPDATES) as UpdateName[])
    server.post<{ Body: FormFields; Params: { run: string } }>(
      `/runs/:run/${toKebabCase(update)}`,
      { config: { role: roleToUpdate(update) } },
      async ({ body, params: { run }, person }, reply) => {
        const updateInput = await buildUpdateInput(body ?? {}, person, config.access.tokensFile)
        await updateRun(await client(), run, update, updateInput)
        return reply.redirect(runPagePath(run), 303)
      },
    )
}

/**
 * Converts form fields to workflow input. Empty fields are omitted, `target.time` becomes a nested property, and `parts[]` becomes a list
 * split at commas.
 */
export function parseFormInput(fields: FormFields): Record<string, unknown> {
  const input: Record<string, unknown> = {}
  for (const [name, text] of Object.entries(fields)) {
    if (text === '') continue
    if (name.endsWith('[]')) {
      input[name.slice(0, -2)] = text
        .split(',')
        .map((one) => one.trim())
        .filter(Boolean)
      continue
    }
    if (FREE_TEXT_FIELDS.includes(name)) {
      input[name] = text
      continue
    }
    const [outer = name, inner] = name.split('.')
    if (inner === undefined) input[outer] = parseFieldValue(text)
    else input[outer] = { ...(input[outer] as object | undefined), [inner]: parseFieldValue(text) }
  }
  return input
}

/** Free-text fields, which are never parsed as JSON, booleans or times. */
const FREE_TEXT_FIELDS = ['reason', 'description']
const LOCAL_TIME = /^\d{4}-\d\d-\d\dT\d\d:\d\d(:\d\d)?$/

/**
 * A time without an offset is in the server's time zone, which the page displays. JSON values come from hidden fields that repeat an
 * earlier input.
 */
function parseFieldValue(text: string): unknown {
  if (text === 'true' || text === 'false') return text === 'true'
  if (LOCAL_TIME.test(text)) return new Date(text).toISOString()
  return /^[[{]/.test(text) ? JSON.parse(text) : text
}
