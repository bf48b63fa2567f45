import { HoldfastError } from '../../core/errors.ts'
import type { HealthCheckResult } from '../../drivers/driver.ts'
import { until } from '../../process/wait.ts'
import { listSlots } from './replication.ts'
import { type Site, withSite } from './site.ts'

/**
 * Ensures that the group's physical slot exists on the primary and reserves WAL. Recreates a slot that has lost its WAL.
 *
 * @throws SOURCE_UNFIT if a logical slot has the same name.
 */
export async function ensureSlot(primary: Site): Promise<void> {
  const name = primary.database.slot
  const found = (await listSlots(primary)).find((slot) => slot.name === name)
  if (found && found.kind !== 'physical') {
    throw new HoldfastError('SOURCE_UNFIT', `Cannot use the slot ${name} on site ${primary.name}: it is ${found.kind}, not physical`, {
      object: name,
      next: 'set failoverGroups.<group>.database.slot to another name',
    })
  }
  if (found?.walStatus === 'lost') await dropSlot(primary)
  else if (found?.restartLsn) return
  await withSite(primary, async (client) => {
    // A slot that was created without reserving WAL retains nothing, so drop and recreate it.
    if (found && found.walStatus !== 'lost') await client.query('select pg_drop_replication_slot($1)', [name])
    await client.query(
      'select pg_create_physical_replication_slot($1, true) where not exists (select from pg_replication_slots where slot_name = $1)',
      [name],
    )
  })
}

/**
 * Drops the group's slot if it exists.
 * @throws BUSY if a standby uses it.
 */
export async function dropSlot(site: Site): Promise<'dropped' | 'absent'> {
  const name = site.database.slot
  const found = (await listSlots(site)).find((slot) => slot.name === name)
  if (!found) return 'absent'
  if (found.active)
    throw new HoldfastError('BUSY', `Cannot remove the slot ${name} on site ${site.name}: a standby uses it`, {
      object: name,
      next: 'first stop the standby that streams from it',
    })
  await withSite(site, (client) =>
    client.query('select pg_drop_replication_slot($1) from pg_replication_slots where slot_name = $1', [name]),
  )
  return 'dropped'
}

/** Waits until the group's slot is inactive. It can stay active for a while after its WAL receiver was killed. */
export async function awaitSlotFree(primary: Site, timeoutMs = 90_000): Promise<void> {
  const name = primary.database.slot
  const free = async () => !(await listSlots(primary)).some((slot) => slot.name === name && slot.active)
  await until(free, { timeoutMs, everyMs: 200, what: `slot ${name} on site ${primary.name} to be free`, signal: primary.signal })
}

/** Checks for inactive slots that are lost or retain more WAL than `max_wal_size`. */
export async function checkIdleSlots(site: Site): Promise<HealthCheckResult> {
  const idle = (await listSlots(site)).filter(({ active, walStatus }) => !active && walStatus !== undefined && walStatus !== 'reserved')
  const descriptions = idle.map(({ name, walStatus, retainedBytes, why }) =>
    walStatus === 'lost' ? `${name} is lost${why ? ` (${why})` : ''}` : `${name} keeps ${retainedBytes} bytes of WAL`,
  )
  const name = `slots of ${site.name}`
  if (idle.length === 0) return { name, ok: true, detail: 'every slot has a consumer' }
  const drop = idle.map((slot) => `select pg_drop_replication_slot('${slot.name}');`).join(' ')
  return {
    name,
    ok: false,
    detail: `these slots have no consumer: ${descriptions.join(', ')}`,
    next: `start their consumers, or drop the slots: ${drop}`,
  }
}

/** Checks that `max_slot_wal_keep_size` is set. Without it, the slot of a failed standby can fill the disk with WAL. */
export async function checkSlotWalLimit(site: Site): Promise<HealthCheckResult> {
  const { rows } = await withSite(site, (client) =>
    client.query<{ mb: string; text: string }>(
      "select setting as mb, current_setting('max_slot_wal_keep_size') as text from pg_settings where name = 'max_slot_wal_keep_size'",
    ),
  )
  const limit = rows[0]
  const bounded = Number(limit?.mb) >= 0
  return {
    name: `slots of ${site.name} are bounded`,
    ok: bounded,
    detail: bounded
      ? `max_slot_wal_keep_size is ${limit?.text}`
      : 'max_slot_wal_keep_size is -1: while a standby is down, WAL piles up until the disk is full',
    ...(bounded ? {} : { next: "alter system set max_slot_wal_keep_size = '<what the disk can spare>'; select pg_reload_conf()" }),
  }
}
