/** Implements the HTTP API. The route schemas also generate its OpenAPI description. */
import { setTimeout as sleep } from 'node:timers/promises'
import type { Client } from '@temporalio/client'
import type { FastifyInstance, FastifyReply } from 'fastify'
import type { ZodTypeProvider } from 'fastify-type-provider-zod'
import { z } from 'zod'
import { listPointsWithForks } from '../history/archived-timelines.ts'
import { nameSchema } from './pages/lists.ts'
import { requireRoleToConfirm, toActor, type UpdateName } from './roles.ts'
import { getConfigEntry, getSourceConfig } from '../config/lookup.ts'
import { includeIfRetired } from '../config/discovery/retired-sources.ts'
import { confirmationInput } from '../contract/decisions.ts'
import { WORKFLOWS, type WorkflowType } from '../contract/inputs.ts'
import { instanceListingSchema } from '../contract/instances.ts'
import { UPDATES } from '../contract/updates-and-signals.ts'
import { SEARCH_ATTRIBUTES } from '../contract/search-attributes.ts'
import { POINT_KINDS } from '../contract/queues-and-roles.ts'
import { errors } from '../core/errors.ts'
import { newestFirst } from '../core/points/selection-rules.ts'
import { listInstances } from '../temporal/list-instances.ts'
import { describeRun, describeRunNow, type RunListing } from '../temporal/runs/describe.ts'
import { cancelRun, confirmRun } from '../temporal/runs/control.ts'
import { openPoint } from '../history/list-points.ts'
import { addFreedBytes } from '../monitoring/status/storage-costs.ts'
import { listRuns, typesQuery, VISIBLE_RUNS_QUERY } from '../monitoring/status/read-temporal.ts'
import { runApiPath, toKebabCase } from '../contract/urls.ts'
import { toHttpProblem } from './errors.ts'
import { startEventStream } from './live-updates.ts'
import type { Config } from '../config/schema.ts'
import type { Overview } from '../monitoring/status/health.ts'
import type { RefreshingCache } from '../util/concurrency/cache.ts'
import * as responses from './api-responses.ts'
import { addDownloadRoutes } from './download.ts'
import type { OpenedServices } from '../history/opened-services.ts'
import { addOpenApi, describeStream } from './openapi.ts'
import { startRunAs } from './start-run.ts'
import { getUpdateBodySchema, updateRunAs } from './update-run.ts'
import { showRunTo } from './run-rows.ts'
import { time } from '../contract/input-fields.ts'
import { READS, UPDATE_EFFECTS, WORKFLOW_EFFECTS } from './effects.ts'

/** The dependencies of the route handlers. */
export interface WebContext {
  state: RefreshingCache<Overview>
  config: Config
  services: OpenedServices
  /** Returns the shared Temporal client. Throws TEMPORAL_UNREACHABLE if the connection fails. */
  client(): Promise<Client>
  /** Returns the problems of the process that make the health route fail. They are shown without a sign-in. */
  listProblems?(): string[]
}

/** Registers all API routes, the OpenAPI document and the interactive documentation at /api/docs. */
export async function addApi(server: FastifyInstance, context: WebContext): Promise<void> {
  await addOpenApi(server)
  addBackupRoutes(server, context)
  addDownloadRoutes(server, context)
  addStartRoutes(server, context)
  addRunRoutes(server, context)
  addInstanceRoutes(server, context)
}

function addInstanceRoutes(server: FastifyInstance, { client, config }: Pick<WebContext, 'client' | 'config'>): void {
  const schema = {
    tags: ['Restored instances'],
    summary: 'List the restored instances of all hosts',
    querystring: z.object({ source: z.string().optional() }),
    response: { 200: instanceListingSchema },
  }
  server
    .withTypeProvider<ZodTypeProvider>()
    .get('/api/v1/instances', { ...READS, schema }, async ({ query: { source } }) => {
      if (source !== undefined) getConfigEntry('source', config.sources, source)
      return listInstances(await client(), config, source)
    })
}

const POINT_TAGS = ['Recovery points']
const booleanParameter = z.enum(['true', 'false']).transform((text) => text === 'true')
const pointFilterSchema = z.object({
  source: z.string().optional(),
  kind: z.enum(POINT_KINDS).optional(),
  tag: z.string().optional(),
  verified: booleanParameter.optional().describe('only verified, or only unverified, recovery points'),
  after: z.string().optional().describe('the cursor of the previous page'),
  limit: z.coerce.number().int().min(1).max(1000).default(100),
})

function addBackupRoutes(server: FastifyInstance, context: WebContext): void {
  const { state, services, config } = context
  const api = server.withTypeProvider<ZodTypeProvider>()

  const overview = {
    tags: POINT_TAGS,
    summary: 'Show the state of all sources and failover groups',
    response: { 200: responses.statusResponse },
  }
  api.get('/api/v1/status', { ...READS, schema: overview }, () => state.read())

  const status = {
    tags: POINT_TAGS,
    summary: 'Show the backup status and the last backup run of each source',
    querystring: z.object({ source: z.string().optional() }),
    response: { 200: responses.backupStatusResponse },
  }
  api.get('/api/v1/admin/backup/status', { ...READS, schema: status }, async ({ query: { source } }) => {
    if (source !== undefined) getConfigEntry('source', config.sources, source)
    const { at, health, reasons, sources, runs } = await state.read()
    const backups = runs.filter(({ type }) => type === 'backup')
    const selected = sources
      .filter((status) => source === undefined || status.source === source)
      .map((status) => ({ ...status, lastRun: backups.find(({ subject }) => subject === status.source) ?? null }))
    return { at, health, reasons, sources: selected }
  })

  const list = {
    tags: POINT_TAGS,
    summary: 'List recovery points, newest first',
    querystring: pointFilterSchema,
    response: { 200: responses.pointListResponse },
  }
  api.get('/api/v1/admin/backups', { ...READS, schema: list }, async ({ query }) => {
    const { source, kind, tag, verified, after, limit } = query
    if (source !== undefined) getSourceConfig(await includeIfRetired(services, config, source), source)
    const { points, byRepository, problems } = await listPointsWithForks(context, source)
    const matching = points
      .filter((point) => kind === undefined || point.kind === kind)
      .filter((point) => tag === undefined || point.tags.includes(tag))
      .filter((point) => verified === undefined || point.verified === verified)
      .toSorted(newestFirst)
    const begin = after === undefined ? 0 : matching.findIndex((point) => toCursor(point) === after) + 1
    if (after !== undefined && begin === 0)
      throw errors.notFound(`The list no longer has the recovery point ${after}`, {
        object: after,
        next: 'start again without "after"',
      })
    const backups = addFreedBytes(config, byRepository, matching.slice(begin, begin + limit))
    const last = backups.at(-1)
    return {
      backups,
      total: matching.length,
      problems,
      after: last && begin + limit < matching.length ? toCursor(last) : undefined,
    }
  })

  const point = z.object({ source: nameSchema, id: nameSchema })
  const show = {
    tags: POINT_TAGS,
    summary: 'Show the manifest, verifications and holds of a recovery point',
    params: point,
    response: { 200: responses.pointResponse },
  }
  api.get('/api/v1/admin/backups/:source/:id', { ...READS, schema: show }, async ({ params: { source, id } }) => {
    getSourceConfig(await includeIfRetired(services, config, source), source)
    const { catalog, manifest, digest, repository, others } = await openPoint(services, config, { source, id })
    const [verifications, holds] = await Promise.all([
      catalog.listVerifications(source, id),
      catalog.listHolds(source, id),
    ])
    return { manifest, digest, repository, replicas: others, verifications, holds }
  })
}

const toCursor = ({ source, id }: { source: string; id: string }): string => `${source}/${id}`

const RUN_TAGS = ['Runs']
const runParamsSchema = z.object({ run: z.string().describe('the ID of the run, URL-encoded: backup%2Forders%2F…') })
const runFilterSchema = z.object({
  source: nameSchema.optional(),
  group: nameSchema.optional().describe('a failover group'),
  type: z.enum(Object.keys(WORKFLOWS) as [string, ...string[]]).optional(),
  before: time.optional().describe('only runs that started before this time; the cursor of the previous page'),
  limit: z.coerce.number().int().min(1).max(500).default(50),
})

function addRunRoutes(server: FastifyInstance, { client, config }: Pick<WebContext, 'client' | 'config'>): void {
  const api = server.withTypeProvider<ZodTypeProvider>()

  const list = {
    tags: RUN_TAGS,
    summary: 'List runs, newest first',
    querystring: runFilterSchema,
    response: { 200: responses.runListResponse },
  }
  api.get('/api/v1/runs', { ...READS, schema: list }, async ({ query }) => {
    const runs = await findRuns(await client(), query)
    return { runs, before: runs.length === query.limit ? runs.at(-1)?.startedAt : undefined }
  })

  const show = {
    tags: RUN_TAGS,
    summary: 'Show a run: its steps, what it waits for, and how it ended',
    params: runParamsSchema,
    response: { 200: responses.runResponse },
  }
  api.get('/api/v1/runs/:run', { ...READS, schema: show }, async ({ params: { run }, person }) =>
    showRunTo(person, await describeRunNow(await client(), run)),
  )

  const events = {
    tags: RUN_TAGS,
    summary: 'Follow a run: server-sent events "progress", then "end"',
    params: runParamsSchema,
    response: {
      200: describeStream(
        'text/event-stream',
        'The data of "progress" and "end" is the run, and that of "problem" is an error',
      ),
    },
  }
  api.get('/api/v1/runs/:run/events', { ...READS, schema: events }, async ({ params: { run } }, reply) => {
    await streamRunEvents(await client(), run, reply, config.access)
  })

  const cancel = {
    tags: RUN_TAGS,
    summary: 'Cancel a run, which rolls back its steps',
    params: runParamsSchema,
    response: { 202: responses.cancelResponse },
  }
  api.post(
    '/api/v1/runs/:run/cancel',
    { schema: cancel, config: { effect: 'operates' } },
    async ({ params: { run } }, reply) => {
      await cancelRun(await client(), run)
      return reply.code(202).send({ run, cancelRequested: true })
    },
  )

  const confirm = {
    tags: RUN_TAGS,
    summary: 'Confirm a waiting restore in place, copy-back or deletion; needs the role that may start it',
    params: runParamsSchema,
    body: confirmationInput.omit({ actor: true, authentication: true }),
    response: { 200: responses.updateResponse },
  }
  api.post(
    '/api/v1/runs/:run/confirm',
    { schema: confirm, config: { effect: 'operates' } },
    async ({ params: { run }, body, person }) => {
      await confirmRun(
        await client(),
        run,
        { ...body, ...toActor(person) },
        { authorize: (...request) => requireRoleToConfirm(person, ...request) },
      )
      return {
        accepted: true as const,
        message: 'the run continues, or asks again if more would be lost than the preview showed',
      }
    },
  )

  for (const update of Object.keys(UPDATES) as UpdateName[]) {
    const body = getUpdateBodySchema(update)
    const response = { 200: responses.updateResponse }
    const schema = {
      tags: RUN_TAGS,
      summary: UPDATES[update].description,
      operationId: update,
      params: runParamsSchema,
      body,
      response,
    }
    api.post(
      `/api/v1/runs/:run/${toKebabCase(update)}`,
      { schema, config: { effect: UPDATE_EFFECTS[update] } },
      (request) =>
        updateRunAs({ client, config }, request.person, { run: request.params.run, update, body: request.body }),
    )
  }
}

/**
 * Lists the runs that match a filter. The filter schema allows no quotes in values, which prevents injection into the
 * Temporal query.
 */
function findRuns(
  client: Client,
  { source, group, type, before, limit }: z.output<typeof runFilterSchema>,
): Promise<RunListing[]> {
  const conditions = [
    type === undefined ? VISIBLE_RUNS_QUERY : typesQuery([type]),
    source !== undefined && `${SEARCH_ATTRIBUTES.source.name} = '${source}'`,
    group !== undefined && `${SEARCH_ATTRIBUTES.group.name} = '${group}'`,
    before !== undefined && `StartTime < '${new Date(before).toISOString()}'`,
  ]
  return listRuns(client, conditions.filter(Boolean).join(' AND '), limit)
}

const POLL_INTERVAL_MS = 1_000

/** Streams each change of a run as a server-sent event, until the run ends or the stream closes. */
async function streamRunEvents(
  client: Client,
  run: string,
  reply: FastifyReply,
  access: Config['access'],
): Promise<void> {
  // Check the run before the stream starts, so that an unknown ID gets a normal error response.
  await client.workflow.getHandle(run).describe()
  const send = startEventStream(reply, access)
  const { raw } = reply
  let shown = ''
  try {
    while (!raw.destroyed) {
      const state = await showRunTo(reply.request.person, await describeRun(client, run))
      const now = JSON.stringify(state)
      const ended = state.endedAt !== undefined
      if (now !== shown) await send(ended ? 'end' : 'progress', now)
      if (ended) break
      shown = now
      await sleep(POLL_INTERVAL_MS)
    }
  } catch (error) {
    await send('problem', JSON.stringify(toHttpProblem(error)))
  } finally {
    raw.end()
  }
}

const startHeadersSchema = z.object({
  'idempotency-key': z
    .string()
    .min(1)
    .max(200)
    .optional()
    .describe('a repeated request with the same key returns the same run'),
})

/**
 * Registers one POST route per workflow type. Each route starts the workflow, and accepts the same input as the
 * Temporal UI.
 */
function addStartRoutes(server: FastifyInstance, context: WebContext): void {
  const api = server.withTypeProvider<ZodTypeProvider>()
  for (const type of Object.keys(WORKFLOWS) as WorkflowType[]) {
    const { description, example, schema: input } = WORKFLOWS[type]
    const body = z
      .strictObject(omitRequester<z.ZodType>(input.shape))
      .meta({ example: omitRequester<unknown>(example) })
    const response = { 202: responses.startedRunResponse }
    const schema = {
      tags: ['Start'],
      operationId: type,
      summary: description,
      headers: startHeadersSchema,
      body,
      response,
    }
    api.post(
      `/api/v1/admin/${toKebabCase(type)}`,
      { schema, config: { effect: WORKFLOW_EFFECTS[type] } },
      async (request, reply) => {
        const { person, body, headers } = request
        const { workflowId } = await startRunAs(
          context,
          person,
          type,
          body as Record<string, unknown>,
          headers['idempotency-key'],
        )
        const status = runApiPath(workflowId)
        reply.code(202).header('location', status)
        return { run: workflowId, status, events: `${status}/events` }
      },
    )
  }
}

/** The server takes `requestedBy` from the login. */
const omitRequester = <T>({ requestedBy: _, ...fields }: Record<string, T>) => fields
