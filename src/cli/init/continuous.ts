/** The part of `init --continuous` that checks the server and writes the source whose WAL is streamed. */
import { loadConfig } from '../../config/load.ts'
import { errors } from '../../core/errors.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import type { DiscoveredServer } from '../../monitoring/doctor/find-server-and-databases.ts'
import { formatConnection, queryRow, withClient } from '../../postgres/connection/client.ts'
import { advisePermanentSlot } from '../../postgres/patroni/permanent-slot.ts'
import { hasPatroniSession } from '../../postgres/replication/cluster-managers.ts'
import { findIdleSlots } from '../../postgres/replication/idle-slots.ts'
import { checkStreaming } from '../../postgres/replication/stream-slot.ts'
import { findWalStream } from '../../temporal/wal-streams.ts'
import { requiredCheck } from '../../driver-kit/checks.ts'

/** The name of the source, and of its WAL archive. */
export const CLUSTER_SOURCE = 'whole-server'

/** Returns the database for the source's sessions. `postgres` is preferred, because it is never dropped. */
export function selectAdminDatabase({ databases }: DiscoveredServer): string {
  const found = databases.find(({ name, isUnreadable }) => name === 'postgres' && !isUnreadable)
  return (found ?? databases.find(({ leftOut }) => leftOut === undefined))?.name ?? 'postgres'
}

/**
 * Checks that a server allows base backups and WAL streaming. Changes nothing.
 *
 * @returns A warning for each slot that an earlier installation may have left.
 * @throws SOURCE_UNFIT with all changes that its administrator must make.
 */
export async function requireStreamableServer(server: DiscoveredServer): Promise<Warning[]> {
  const { address: object, provider, params, version } = server
  if (provider)
    throw errors.sourceUnfit(`Cannot stream the WAL of ${object}: ${provider} allows no physical replication`, {
      object,
      next: 'use --frequent instead of --continuous, which backs up every 15 minutes',
    })

  // Other commands start without loading the driver.
  const { checkBasebackupSupport } = await import('../../drivers/postgres-physical/basebackup/engine.ts')
  const { checkFunctionPrivileges, checkSizePrivilege } = await import('../../drivers/postgres-physical/preflight.ts')
  const dbname = selectAdminDatabase(server)
  const connection = formatConnection({ ...params, dbname })
  const checks = await withClient(connection, { isDirect: true }, async (client) => {
    type Facts = { role: string } & Record<'isPrimary' | 'canCheckpoint', boolean>
    const { role, isPrimary, canCheckpoint } = await queryRow<Facts>(
      client,
      `select quote_ident(current_user) as role, not pg_is_in_recovery() as "isPrimary",
        coalesce(pg_has_role(to_regrole('pg_checkpoint')::oid, 'usage'), true) as "canCheckpoint"`,
    )
    return [
      requiredCheck('primary', isPrimary, 'the server is a standby', 'connect to its primary'),
      await checkSizePrivilege(client),
      requiredCheck(
        'checkpoint',
        canCheckpoint,
        `${role} may not run the checkpoint after a promotion`,
        `grant pg_checkpoint to ${role}`,
      ),
      ...(await checkBasebackupSupport(client, { schedules: {} }, version)),
      ...(await checkFunctionPrivileges(client, false)),
      ...(await checkStreaming(client, connection, AbortSignal.timeout(30_000))),
    ]
  })

  const steps = checks.flatMap(({ ok, detail, next }) => (ok ? [] : `\n  - ${detail}\n      ${next}`))
  if (steps.length > 0)
    throw errors.sourceUnfit(`Cannot stream the WAL of ${object} yet. Nothing was written.${steps.join('')}`, {
      object,
      next: `make these changes as a superuser, in the database ${dbname}, and repeat the command. If you may not, use --frequent instead of --continuous`,
    })

  const slots = await findIdleSlots(connection, [], AbortSignal.timeout(30_000))
  return toWarnings('leftover', ...slots.map(({ detail, next }) => `${detail}. Next: ${next}`))
}

/** Returns true if Patroni manages the server. Throws SOURCE_UNREACHABLE if the server does not answer. */
export function isManagedByPatroni(server: DiscoveredServer): Promise<boolean> {
  const connection = formatConnection({ ...server.params, dbname: selectAdminDatabase(server) })
  return withClient(connection, { isDirect: true }, hasPatroniSession)
}

/** Returns the advice for a server under Patroni. The name of the slot follows from the written `configFile`. */
export async function adviseOnPatroni(configFile: string): Promise<Warning[]> {
  const stream = findWalStream(await loadConfig(configFile), CLUSTER_SOURCE)
  const advice = stream && advisePermanentSlot(stream.slot)
  return toWarnings('settings', advice && `${advice.detail}. Next: ${advice.next}`)
}

/** The section `archives` of the configuration. */
export const ARCHIVES_YAML = `archives:
  ${CLUSTER_SOURCE}: { repository: hot, keepWithin: 7d }

`

/** The line that links the sources of the dumps to the WAL. */
export const WAL_SOURCE_YAML = `    walSource: ${CLUSTER_SOURCE}      # has the WAL of this server, for recovery to any moment
`

/** Renders the entry of `sources`. */
export const renderClusterSource = (connection: string): string => `
  ${CLUSTER_SOURCE}:                  # all databases, also excluded ones, for recovery to any moment: docs/streaming.md
    driver: postgres-physical
    engine: basebackup
    connection: ${JSON.stringify(connection)}
    repository: hot
    wal: { archive: ${CLUSTER_SOURCE}, stream: true }
    pitrWindow: 7d               # how far back that reaches; the base backups of this time are kept
    startFast: true              # a base backup begins with an immediate checkpoint
    schedules:
      full:      { calendar: "daily 02:00" }
      retention: { calendar: "daily 05:00" }
    retention: { keepLast: 2 }
    autoVerify: true
    freshness: 25h
`
