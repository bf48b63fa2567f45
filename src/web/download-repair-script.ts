/** Serves the script that a copy-back with `sql` has written. It is for admins, and audited like any download. */
import { open } from 'node:fs/promises'
import { basename } from 'node:path'
import type { FastifyInstance } from 'fastify'
import type { CopyBackResult } from '../contract/results.ts'
import { errors, messageOf } from '../core/errors.ts'
import { auditRepairScript } from '../restore/download/audit-repair-script.ts'
import { describeRunNow } from '../temporal/runs/describe.ts'
import type { WebContext } from './api.ts'

/** The path comes from the result of a run, which must not be able to name another file of this machine. */
const SCRIPT_NAME = /^holdfast_[0-9a-f]+\.sql$/

/** Registers the target of the form on a run's page. A link on another site cannot start the download. */
export function addRepairScriptRoute(server: FastifyInstance, { services, config, client }: WebContext): void {
  const options = { config: { effect: 'administers' } } as const
  server.post<{ Params: { run: string } }>('/runs/:run/script', options, async ({ params, person, ip }, reply) => {
    const { result } = await describeRunNow(await client(), params.run)
    const { source = '', instance = '', scriptPath = '' } = (result ?? {}) as Partial<CopyBackResult>
    if (!SCRIPT_NAME.test(basename(scriptPath)))
      throw errors.notFound(`The run ${params.run} has written no script`, {
        object: params.run,
        next: 'write one with holdfast instance copy-back --sql FILE',
      })
    const file = await open(scriptPath).catch((error: unknown) => {
      throw errors.notFound(`This server cannot read the script of ${params.run}: ${messageOf(error)}`, {
        object: params.run,
        next: `fetch it from the disk of the worker. If the instance ${instance} was removed, restore again`,
      })
    })

    const download = { source, instance, requestedBy: person.name, authentication: person.by, address: ip }
    await auditRepairScript(services, config, download).catch(async (error: unknown) => {
      await file.close()
      throw error
    })
    return reply
      .type('application/sql')
      .header('content-disposition', `attachment; filename="${source}-repair.sql"`)
      .send(file.createReadStream())
  })
}
