/** A route for each workflow: what can be started from the Temporal UI can be started here, by the same input. */
import type { FastifyInstance } from 'fastify'
import type { ZodTypeProvider } from 'fastify-type-provider-zod'
import { z } from 'zod'
import { roleToStart } from '../../access/roles.ts'
import type { Principal } from '../../access/tokens.ts'
import { WORKFLOWS, type WorkflowType } from '../../contract/inputs.ts'
import { startRun } from '../../runs/start.ts'
import { toKebabCase, runApiPath } from '../paths.ts'
import type { WebContext } from '../server.ts'

const startedRunSchema = z.object({
  run: z.string().describe('the id of the run, here, in the Temporal UI and for holdfast follow'),
  status: z.string().describe('where its state is'),
  events: z.string().describe('its progress, as server-sent events'),
})
const startHeadersSchema = z.object({
  'idempotency-key': z
    .string()
    .min(1)
    .max(200)
    .optional()
    .describe('a request that is repeated with the same key gives the same run again'),
})

/** Input fields that the server fills in from the authenticated user. */
const ACTOR_FIELDS = ['requestedBy', 'actor'] as const

/** Registers a route that starts each workflow type, with the same input as in the Temporal UI. */
export function addStartRoutes(server: FastifyInstance, { client }: Pick<WebContext, 'client'>): void {
  const api = server.withTypeProvider<ZodTypeProvider>()
  for (const type of Object.keys(WORKFLOWS) as WorkflowType[]) {
    const { about, example } = WORKFLOWS[type]
    const body = schemaWithoutActor(type).meta({
      example: Object.fromEntries(Object.entries(example).filter(([key]) => !isActorField(key))),
    })
    const schema = {
      tags: ['Start'],
      operationId: type,
      summary: about,
      headers: startHeadersSchema,
      body,
      response: { 202: startedRunSchema },
    }
    api.post(`/api/v1/admin/${toKebabCase(type)}`, { schema, config: { role: roleToStart(type) } }, async (request, reply) => {
      const key = request.headers['idempotency-key']
      const input = withActor(type, request.body as Record<string, unknown>, request.person)
      // Scope the key to the user, so that the keys of different users cannot collide.
      const idempotencyKey = key && JSON.stringify([request.person.name, key])
      const { workflowId } = await startRun(await client(), type, input, { idempotencyKey })
      const status = runApiPath(workflowId)
      return reply
        .code(202)
        .header('location', status)
        .send({ run: workflowId, status, events: `${status}/events` })
    })
  }
}

const isActorField = (key: string): boolean => (ACTOR_FIELDS as readonly string[]).includes(key)
const listActorFields = (type: WorkflowType) => ACTOR_FIELDS.filter((key) => key in WORKFLOWS[type].schema.shape)

/** Sets the actor fields of a workflow input to the authenticated user, which prevents impersonation. */
export const withActor = (type: WorkflowType, input: Record<string, unknown>, { name }: Principal): Record<string, unknown> => ({
  ...input,
  ...Object.fromEntries(listActorFields(type).map((key) => [key, name])),
})

function schemaWithoutActor(type: WorkflowType): z.ZodObject {
  const schema: z.ZodObject = WORKFLOWS[type].schema
  const asked = Object.entries(schema.shape).filter(([key]) => !isActorField(key))
  return listActorFields(type).length === 0 ? schema : z.strictObject(Object.fromEntries(asked))
}
