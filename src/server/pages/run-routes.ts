/** Registers the page of a run, and the forms that confirm or cancel the run. */
import type { FastifyInstance } from 'fastify'
import { cancelRun, confirmRun } from '../../temporal/runs/control.ts'
import { describeRunNow } from '../../temporal/runs/describe.ts'
import type { WebContext } from '../api.ts'
import { requireRoleToConfirm } from '../roles.ts'
import { runPagePath } from '../urls.ts'
import { sendHtml } from './layout.ts'
import { runPage } from './run.ts'

type RunRequest = { Params: { run: string }; Body?: { preview?: string } }

/** Registers `/runs/:run`, and its `confirm` and `cancel` handlers. */
export function addRunPageRoutes(server: FastifyInstance, { state, config, client }: WebContext): void {
  server.get<RunRequest>('/runs/:run', async ({ params, person }, reply) => {
    const run = await describeRunNow(await client(), params.run)
    // Invalidate the cached overview, so that the next page reflects the result of this run.
    if (run.endedAt !== undefined) state.expire(Date.parse(run.endedAt))
    return sendHtml(reply, runPage(run, { person, once: new Date().toISOString() }, config.temporal))
  })

  const options = { config: { role: 'operator' } } as const
  server.post<RunRequest>('/runs/:run/confirm', options, async ({ params: { run }, body, person }, reply) => {
    const confirmation = { actor: person.name, preview: Number(body?.preview) }
    await confirmRun(await client(), run, confirmation, (type) => requireRoleToConfirm(person, type))
    return reply.redirect(runPagePath(run), 303)
  })

  server.post<RunRequest>('/runs/:run/cancel', options, async ({ params: { run } }, reply) => {
    await cancelRun(await client(), run)
    return reply.redirect(runPagePath(run), 303)
  })
}
