import { HoldfastError, messageOf } from '../../core/errors.ts'
import { until } from '../../process/wait.ts'
import { hasCanary, writeCanary } from './canary.ts'
import { type Site, withSite } from './site.ts'

export interface StreamingReport {
  streaming: true
  slot: string
  canaryAt: string
  seconds: number
}

export interface StreamingOptions {
  timeoutMs: number
  epoch: number
}

/**
 * Waits until the standby streams through the group's slot and a new canary row has reached it.
 *
 * @throws STANDBY_UNHEALTHY after `timeoutMs`, with the condition that was not met.
 */
export async function awaitStreaming(primary: Site, standby: Site, { timeoutMs, epoch }: StreamingOptions): Promise<StreamingReport> {
  const began = performance.now()
  const remainingMs = () => Math.max(1_000, timeoutMs - (performance.now() - began))
  const { slot } = primary.database
  await awaitStandbyCondition(
    () => checkStreaming(primary, standby),
    remainingMs(),
    primary,
    (why) => `site ${standby.name} does not stream from ${primary.name} through slot ${slot}: ${why}`,
    standby,
  )
  const written = await writeCanary(primary, { epoch, note: `site ${standby.name} streams` })
  const arrives = async () => (await hasCanary(standby, written)) || 'it has not arrived yet'
  await awaitStandbyCondition(
    arrives,
    remainingMs(),
    primary,
    (why) => `a row that was written on ${primary.name} at ${written.at} does not arrive on ${standby.name}: ${why}`,
    standby,
  )
  return { streaming: true, slot, canaryAt: written.at, seconds: (performance.now() - began) / 1000 }
}

/** Polls until `check` returns true. After a timeout, its last message or error becomes the reason in a STANDBY_UNHEALTHY error. */
async function awaitStandbyCondition(
  check: () => Promise<true | string>,
  timeoutMs: number,
  primary: Site,
  describe: (why: string) => string,
  standby: Site,
): Promise<void> {
  let why = 'no answer yet'
  const poll = async () => {
    const answer = await check().catch((error: unknown) => messageOf(error))
    if (answer !== true) why = answer
    return answer === true
  }
  await until(poll, { timeoutMs, everyMs: 100, what: 'the standby', signal: primary.signal }).catch((cause: unknown) => {
    if (cause instanceof HoldfastError && cause.code === 'CANCELLED') throw cause
    throw new HoldfastError('STANDBY_UNHEALTHY', describe(why), { object: standby.name, cause })
  })
}

const WAL_SENDERS_SQL = `select s.state, exists (select from pg_replication_slots where slot_name = $2 and active_pid = s.pid) as "ours"
  from pg_stat_replication s where s.application_name = $1`

async function checkStreaming(primary: Site, standby: Site): Promise<true | string> {
  const { rows } = await withSite(primary, (client) =>
    client.query<{ state: string; ours: boolean }>(WAL_SENDERS_SQL, [standby.name, primary.database.slot]),
  )
  if (rows.some(({ state, ours }) => state === 'streaming' && ours)) return true
  return rows.map(({ state, ours }) => `${state}${ours ? '' : ', not through the slot'}`).join('; ') || 'it is not connected'
}
