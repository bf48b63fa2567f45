/**
 * Activities that drop the old database that a restore in place has kept. They need only the rights of that database's
 * owner.
 */
import type { RestoreAccess } from '../../src/config/restore-credentials.ts'
import type { Preview } from '../../src/contract/decisions.ts'
import { errors, messageOf } from '../../src/core/errors.ts'
import { formatBytes, formatTimeSpan } from '../../src/core/format.ts'
import { formatRestoreLoginHint } from '../../src/core/shell.ts'
import { queryValue, withClient } from '../../src/postgres/connection/client.ts'
import { quoteIdentifier } from '../../src/postgres/sql/quote.ts'
import { listKeptDatabases } from '../../src/monitoring/status/kept-databases.ts'
import { withContext } from '../runtime/heartbeat-context.ts'
import type { Services } from '../runtime/services.ts'

type DropRequest = RestoreAccess & { source: string; database: string }

/** Creates the activities of the workflow `dropKeptDatabase`. */
export function createKeptDatabaseActivities(services: Services) {
  const connect = ({ source, credentials }: DropRequest) => services.liveConnection(source, { credentials })

  async function requireDroppable(request: DropRequest) {
    const { source, database: object } = request
    const kept = (await listKeptDatabases(services, services.config, source, () => connect(request))).find(
      ({ name }) => name === object,
    )
    if (!kept)
      throw errors.notFound(`Cannot drop ${object}: it does not exist, or no recorded restore of ${source} kept it`, {
        object,
        next: `holdfast instance list --kept-databases ${source}`,
      })
    if (!kept.canDrop)
      throw errors.sourceUnfit(`Cannot drop ${object}: the login lacks the rights of its owner, ${kept.owner}`, {
        object,
        next: formatRestoreLoginHint(kept.owner, source),
        details: { needsLogin: true },
      })
    // A plain DROP SUBSCRIPTION would also drop the slot on the publisher, which the restored database uses.
    if (kept.subscriptions.length > 0)
      throw errors.sourceUnfit(`Cannot drop ${object}: it has the subscriptions ${kept.subscriptions.join(', ')}`, {
        object,
        next: 'allow connections to it, and run there for each: alter subscription NAME set (slot_name = none); drop subscription NAME',
      })
    return { ...kept, fingerprint: `${kept.name}/${kept.oid}` }
  }

  return {
    /** Checks that the database may be dropped, and describes the loss. */
    previewDatabaseDrop: withContext(async (request: DropRequest): Promise<Preview> => {
      const { name, bytes, keptAt, fingerprint } = await requireDroppable(request)
      return {
        action: `Drop the database ${name}${bytes === null ? '' : ` (${formatBytes(bytes)})`}`,
        loss: [
          `The data that ${request.source} had before its restore ${formatTimeSpan(keptAt)} ago, unless a backup contains it.`,
        ],
        notes: ['The live database and the recovery points do not change.'],
        fingerprint,
      }
    }),

    /** Drops the database with this fingerprint. Ends no sessions, because a user may be copying data from it. */
    dropKeptDatabase: withContext(async (request: DropRequest & { fingerprint: string }, { signal }): Promise<void> => {
      const { database: object, fingerprint } = request
      await withClient(await connect(request), { signal }, async (client) => {
        // An earlier attempt may have dropped it.
        if (
          !(await queryValue<boolean>(
            client,
            'select count(*) > 0 from pg_database where oid = $1',
            fingerprint.split('/').at(-1),
          ))
        )
          return
        if ((await requireDroppable(request)).fingerprint !== fingerprint)
          throw errors.confirmMismatch(`Cannot drop ${object}: another database has this name now`, { object })
        await client.query(`drop database if exists ${quoteIdentifier(object)}`).catch((cause: { code?: string }) => {
          // 55006 is object_in_use, and 42809 means that it is marked as a template.
          if (cause.code !== '55006' && cause.code !== '42809') throw cause
          throw errors.sourceUnfit(`Cannot drop ${object}: ${messageOf(cause)}`, {
            object,
            cause,
            next: 'stop using it, then try again',
          })
        })
      })
    }),
  }
}

export type KeptDatabaseActivities = ReturnType<typeof createKeptDatabaseActivities>
