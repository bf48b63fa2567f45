/** Runs: listed, looked at, followed, and steered by who may. */
import type { Client } from '@temporalio/client'
import type { FastifyInstance, FastifyReply } from 'fastify'
import type { ZodTypeProvider } from 'fastify-type-provider-zod'
import { z } from 'zod'
import { requireRole, roleToUpdate, type UpdateName } from '../../access/roles.ts'
import { authenticateToken, type Principal, readTokens } from '../../access/tokens.ts'
import { WORKFLOWS } from '../../contract/inputs.ts'
import { UPDATES } from '../../contract/messages.ts'
import { SEARCH_ATTRIBUTES } from '../../contract/search-attributes.ts'
import { HoldfastError } from '../../core/errors.ts'
import { describeRun } from '../../runs/describe.ts'
import { cancelRun, updateRun } from '../../runs/steer.ts'
import { listRuns, VISIBLE_RUNS_QUERY } from '../../state/temporal.ts'
import type { RunListing } from '../../state/overview.ts'
import { toHttpProblem } from '../problem.ts'
import { toKebabCase } from '../paths.ts'
import type { WebContext } from '../server.ts'

const RUN_TAGS = ['Runs']
const runParamsSchema = z.object({ run: z.string().describe('its id, URL-encoded: backup%2Forders%2F…') })
const nameSchema = z.string().regex(/^[\w-]+$/)
const runFilterSchema = z.object({
  source: nameSchema.optional(),
  group: nameSchema.optional().describe('a failover group'),
  type: z.enum(Object.keys(WORKFLOWS) as [string, ...string[]]).optional(),
  before: z.iso
    .datetime({ offset: true })
    .optional()
    .describe('only runs that began before: the next page begins where the last one ended'),
  limit: z.coerce.number().int().min(1).max(500).default(50),
})

export function addRunRoutes(server: FastifyInstance, { client, config }: Pick<WebContext, 'client' | 'config'>): void {
  const api = server.withTypeProvider<ZodTypeProvider>()

  api.get(
    '/api/v1/runs',
    { schema: { tags: RUN_TAGS, summary: 'List runs, newest first', querystring: runFilterSchema } },
    async ({ query }) => {
      const runs = await findRuns(await client(), query)
      return { runs, ...(runs.length === query.limit && { before: runs.at(-1)?.startedAt }) }
    },
  )

  const one = { tags: RUN_TAGS, summary: 'Show a run: its steps, what it waits for, and how it ended', params: runParamsSchema }
  api.get('/api/v1/runs/:run', { schema: one }, async ({ params: { run } }) => describeRun(await client(), run))

  const events = { tags: RUN_TAGS, summary: 'Follow a run: server-sent events "progress", then "end"', params: runParamsSchema }
  api.get('/api/v1/runs/:run/events', { schema: events }, async ({ params: { run } }, reply) => streamRunEvents(await client(), run, reply))

  const cancel = { tags: RUN_TAGS, summary: 'Ask a run to stop; what it has begun is undone', params: runParamsSchema }
  api.post('/api/v1/runs/:run/cancel', { schema: cancel, config: { role: 'operator' } }, async ({ params: { run } }, reply) => {
    await cancelRun(await client(), run)
    return reply.code(202).send({ run, cancelRequested: true })
  })

  for (const update of Object.keys(UPDATES) as UpdateName[]) {
    const schema = {
      tags: RUN_TAGS,
      summary: UPDATES[update].about,
      operationId: update,
      params: runParamsSchema,
      body: updateBodySchemas[update] ?? reasonBodySchema,
    }
    api.post(`/api/v1/runs/:run/${toKebabCase(update)}`, { schema, config: { role: roleToUpdate(update) } }, async (request) => {
      const body = request.body as { secondToken?: string }
      const updateInput = await buildUpdateInput(body, request.person, config.access.tokensFile)
      return updateRun(await client(), request.params.run, update, updateInput)
    })
  }
}

const reasonBodySchema = z.strictObject({ reason: z.string().min(1).describe('why; stands in the record') })
const stepBodySchema = reasonBodySchema.extend({ step: z.string().min(1) })
const updateBodySchemas: Partial<Record<UpdateName, z.ZodObject>> = {
  approve: reasonBodySchema.extend({ planHash: z.string().min(1).describe('of the plan as it was seen') }),
  retryStep: stepBodySchema,
  skipStep: stepBodySchema,
  attestFenced: reasonBodySchema.extend({ secondToken: z.string().describe('the token of the second person, who types it in') }),
}

/**
 * Builds the input of an update, with the authenticated user as the actor. A second person is identified by `secondToken`.
 *
 * @throws UNAUTHENTICATED if `secondToken` is invalid or belongs to an agent.
 * @throws PERMISSION_DENIED if the second person is not an approver.
 */
export async function buildUpdateInput(
  { secondToken, ...fields }: { secondToken?: string },
  { name: actor }: Principal,
  tokensFile: string,
): Promise<object> {
  if (secondToken === undefined) return { ...fields, actor }
  const second = authenticateToken(await readTokens(tokensFile), secondToken)
  if (!second || second.agent)
    throw new HoldfastError('UNAUTHENTICATED', 'The token of the second person is not valid, or not that of a person', {
      next: 'let the second person type it in',
    })
  requireRole(second, roleToUpdate('attestFenced'), 'attest a fence')
  return { ...fields, actor, secondPerson: second.name }
}

/** The filter schema allows no quotes in values, so they cannot inject into the query. */
function findRuns(client: Client, { source, group, type, before, limit }: z.output<typeof runFilterSchema>): Promise<RunListing[]> {
  const conditions = [
    type === undefined ? VISIBLE_RUNS_QUERY : `WorkflowType = '${type}'`,
    source !== undefined && `${SEARCH_ATTRIBUTES.source.name} = '${source}'`,
    group !== undefined && `${SEARCH_ATTRIBUTES.group.name} = '${group}'`,
    before !== undefined && `StartTime < '${new Date(before).toISOString()}'`,
  ]
  return listRuns(client, conditions.filter(Boolean).join(' AND '), limit)
}

const POLL_INTERVAL_MS = 1_000

/** Streams each change of a run as a server-sent event, until the run ends or the client disconnects. */
async function streamRunEvents(client: Client, run: string, reply: FastifyReply): Promise<void> {
  // Check the run before the stream starts, so that an unknown ID gets a normal error response.
  await client.workflow.getHandle(run).describe()
  reply.hijack()
  const { raw } = reply
  raw.writeHead(200, { ...(reply.getHeaders() as Record<string, string>), 'content-type': 'text/event-stream' })
  let shown = ''
  try {
    while (!raw.destroyed) {
      const state = await describeRun(client, run)
      const now = JSON.stringify(state)
      const ended = state.endedAt !== undefined
      if (now !== shown) raw.write(`event: ${ended ? 'end' : 'progress'}\ndata: ${now}\n\n`)
      if (ended) break
      shown = now
      await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS))
    }
  } catch (error) {
    raw.write(`event: problem\ndata: ${JSON.stringify(toHttpProblem(error))}\n\n`)
  } finally {
    raw.end()
  }
}
