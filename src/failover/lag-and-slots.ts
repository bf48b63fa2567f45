/** Measures replication lag and manages the replication slots of a failover group. */
import { readdir, readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, messageOf } from '../core/errors.ts'
import { parseLsn } from '../core/wal/lsns.ts'
import type { HealthCheckResult } from '../core/records/driver-results.ts'
import { queryRow, queryValue } from '../postgres/connection/client.ts'
import { holdWal } from '../postgres/replication/stream-slot.ts'
import { until } from '../util/concurrency/wait.ts'
import { ifMissing } from '../util/filesystem/missing-files.ts'
import { waitAtMost } from '../util/process/output.ts'
import { querySite, type Site, withSite } from './site.ts'
import { addPermanentSlot, isPatroni } from './patroni/cluster.ts'

/** Replication lag of a standby. Unknown lag is never reported as zero. */
export interface ReplicationLag {
  /**
   * False if the lag cannot be measured, for example if a site does not answer or the timelines differ. Treat unknown
   * lag as too large.
   */
  known: boolean
  /** Bytes of the primary's WAL that the standby has not replayed. */
  bytes?: number
  /** Age of the last replayed transaction, or 0 if the standby has replayed all WAL. */
  seconds?: number
  receivedLsn?: string
  replayedLsn?: string
  primaryLsn?: string
  /** True if the standby's WAL receiver reports the status `streaming`. */
  streaming: boolean
  timeline?: number
  reason?: string
  isPaused?: boolean
  /** The standby's `recovery_min_apply_delay`, if it is set. */
  applyDelay?: string
}

interface StandbyRow {
  paused: boolean
  delay: string | null
  standby: boolean
  received: string | null
  replayed: string | null
  streaming: boolean
  timeline: number
  age: number | null
}

const STANDBY_STATUS_SQL = `select pg_is_in_recovery() as standby, pg_last_wal_receive_lsn()::text as received, pg_last_wal_replay_lsn()::text as replayed,
  coalesce((select status = 'streaming' from pg_stat_wal_receiver), false) as streaming,
  case when pg_is_in_recovery() then pg_is_wal_replay_paused() else false end as paused, nullif(current_setting('recovery_min_apply_delay'), '0') as delay,
  (select greatest(min_recovery_end_timeline, (select timeline_id from pg_control_checkpoint()),
    (select received_tli from pg_stat_wal_receiver)) from pg_control_recovery()) as timeline,
  extract(epoch from clock_timestamp() - pg_last_xact_replay_timestamp())::float8 as age`

const PRIMARY_POSITION_SQL = `select case when pg_is_in_recovery() then null else pg_current_wal_insert_lsn()::text end as lsn,
  case when pg_is_in_recovery() then null else ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int end as timeline`

/**
 * Measures the standby's lag. Returns `known: false` if a site is unreachable. The standby is queried first, so
 * concurrent writes count as lag and the result is never too low.
 *
 * @param followedTimeline - The standby's timeline according to its host. Without a stream, the server itself may
 *   report an earlier one.
 */
export async function measureLag(
  primary: Site | undefined,
  standby: Site,
  followedTimeline = 0,
): Promise<ReplicationLag> {
  let row: StandbyRow
  try {
    row = await withSite(standby, (client) => queryRow<StandbyRow>(client, STANDBY_STATUS_SQL))
  } catch (error) {
    return { known: false, streaming: false, reason: `site ${standby.name} does not answer: ${messageOf(error)}` }
  }
  const { streaming, received, replayed } = row
  const timeline = Math.max(row.timeline, followedTimeline)
  const status = {
    streaming,
    timeline,
    receivedLsn: received ?? undefined,
    replayedLsn: replayed ?? undefined,
    isPaused: row.paused,
    applyDelay: (row.standby && row.delay) || undefined,
  }
  const unknown = (reason: string, primaryLsn?: string): ReplicationLag => ({
    ...status,
    known: false,
    primaryLsn,
    reason,
  })
  if (!row.standby) return unknown(`site ${standby.name} is not a standby`)
  if (!replayed) return unknown(`site ${standby.name} has replayed nothing yet`)
  if (!primary) return unknown('the primary does not answer')
  try {
    const [end] = await querySite<{ lsn: string | null; timeline: number | null }>(primary, PRIMARY_POSITION_SQL)
    if (!end?.lsn) return unknown(`site ${primary.name} is in recovery itself`)
    if (end.timeline !== timeline)
      return unknown(`timeline ${timeline} on ${standby.name}, ${end.timeline} on ${primary.name}`, end.lsn)
    const bytes = Math.max(0, Number(parseLsn(end.lsn) - parseLsn(replayed)))
    const age = bytes === 0 ? 0 : row.age
    return { ...status, known: true, primaryLsn: end.lsn, bytes, seconds: age === null ? undefined : Math.max(0, age) }
  } catch (error) {
    return unknown(`site ${primary.name} does not answer: ${messageOf(error)}`)
  }
}

interface ReplicationSlot {
  name: string
  kind: string
  active: boolean
  restartLsn: string | null
  /**
   * The availability of the slot's WAL: `reserved`, `extended`, `unreserved` or `lost`. Null if the slot has never
   * reserved WAL.
   */
  walStatus: string | null
  /** Bytes of WAL that the slot retains on the site's disk. */
  retainedBytes: number | null
  /**
   * The reason why the slot was invalidated, such as `idle_timeout`. Null for a valid slot, and always null before
   * PostgreSQL 17.
   */
  invalidationReason: string | null
}

const SLOTS_SQL = `select slot_name as name, slot_type as kind, active, restart_lsn::text as "restartLsn", wal_status as "walStatus",
    pg_wal_lsn_diff(case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_lsn() end, restart_lsn)::float8
      as "retainedBytes", to_jsonb(s) ->> 'invalidation_reason' as "invalidationReason"
  from pg_replication_slots s order by 1`

/** Lists the site's replication slots and the WAL that each retains. */
export const listSlots = (site: Site): Promise<ReplicationSlot[]> => querySite(site, SLOTS_SQL)

interface SlotFile {
  name: string
  kind: 'logical' | 'physical'
  /**
   * True for a slot on a standby that is synchronized from the primary and takes over after a promotion. Available from
   * PostgreSQL 17.
   */
  synced: boolean
}

const SLOT_DIR = 'pg_replslot'
/**
 * Byte offset of the database OID in a slot's state file, after four 4-byte fields and the 64-byte name. The OID is 0
 * for a physical slot.
 */
const DATABASE_OFFSET = 80
const PERSISTENCY_OFFSET = 84
const PERSISTENT = 0
/** Byte offset of the `synced` flag, after the plugin name. The byte is 0 before PostgreSQL 17. */
const SYNCED_OFFSET = 193

/** Reads the persistent slots from `pg_replslot`, sorted by name. Works while the server is stopped or fenced. */
export async function readSlotFiles(dataDir: string): Promise<SlotFile[]> {
  const found: SlotFile[] = []
  for (const name of (await readdir(join(dataDir, SLOT_DIR)).catch(ifMissing<string[]>([]))).sort()) {
    const state = await readFile(join(dataDir, SLOT_DIR, name, 'state')).catch(ifMissing(undefined))
    if (!state || state.length < PERSISTENCY_OFFSET + 4 || state.readUInt32LE(PERSISTENCY_OFFSET) !== PERSISTENT)
      continue
    const kind = state.readUInt32LE(DATABASE_OFFSET) === 0 ? 'physical' : 'logical'
    found.push({ name, kind, synced: (state[SYNCED_OFFSET] ?? 0) !== 0 })
  }
  return found
}

/**
 * Deletes Holdfast's own replication slots and all logical slots from a former primary. The server must be stopped.
 *
 * After a failover, replication clients connect to the new primary, so these unused slots would retain WAL forever. An
 * old slot would also prevent PostgreSQL 17 from synchronizing the new primary's slot of the same name.
 */
export async function removeObsoleteSlots(dataDir: string, ownSlots: readonly string[]): Promise<void> {
  const slots = await readSlotFiles(dataDir)
  const obsolete = slots.filter(({ name, kind }) => kind === 'logical' || ownSlots.includes(name))
  for (const { name } of obsolete) await rm(join(dataDir, SLOT_DIR, name), { recursive: true, force: true })
}

/** A promotion waits this long for the slots of the receivers. It usually takes milliseconds. */
const HOLD_WAL_MS = 500

/**
 * Makes a standby that is about to be promoted keep its WAL for the receivers. Otherwise its first checkpoint would
 * remove segments that are not stored yet. Never throws: a receiver also creates its slot, and reports any gap.
 */
export async function holdWalForReceivers(standby: Site): Promise<void> {
  const holding = (standby.streamSlots ?? []).map((slot) => withSite(standby, (client) => holdWal(client, slot)))
  await waitAtMost(HOLD_WAL_MS, Promise.allSettled(holding))
}

/**
 * Ensures that the group's physical slot exists on the primary and reserves WAL. Recreates a slot that has lost its
 * WAL.
 *
 * @throws SOURCE_UNFIT if a logical slot has the same name.
 * @throws BUSY if a standby still uses the slot that has lost its WAL.
 */
export async function ensureSlot(primary: Site): Promise<void> {
  const name = primary.database.slot
  if (isPatroni(primary)) await addPermanentSlot(primary)
  const found = (await listSlots(primary)).find((slot) => slot.name === name)
  if (found && found.kind !== 'physical') {
    throw errors.sourceUnfit(`Cannot use the slot ${name} on site ${primary.name}: it is ${found.kind}, not physical`, {
      object: name,
      next: 'set failoverGroups.<group>.database.slot to another name',
    })
  }
  const isLost = found?.walStatus === 'lost'
  if (found?.restartLsn && !isLost) return
  if (isLost && found.active)
    throw errors.busy(`Cannot remove the slot ${name} on site ${primary.name}: a standby uses it`, {
      object: name,
      next: 'first stop the standby that streams from it',
    })
  // A slot that is lost, or was created without reserving WAL, retains nothing. Drop and recreate it.
  const existing = 'from pg_replication_slots where slot_name = $1'
  if (found) await querySite(primary, `select pg_drop_replication_slot($1) ${existing}`, name)
  await querySite(
    primary,
    `select pg_create_physical_replication_slot($1, true) where not exists (select ${existing})`,
    name,
  ).catch(async (error: unknown) => {
    // Patroni may have created it at the same moment.
    if (!(await listSlots(primary)).some((slot) => slot.name === name && slot.restartLsn)) throw error
  })
}

/**
 * Waits until the group's replication slot is inactive. A slot can remain active for a while after its WAL receiver was
 * killed.
 */
export async function awaitSlotFree(primary: Site): Promise<void> {
  const name = primary.database.slot
  const free = async () => !(await listSlots(primary)).some((slot) => slot.name === name && slot.active)
  await until(free, {
    timeoutMs: 90_000,
    everyMs: 200,
    label: `slot ${name} on site ${primary.name} to be free`,
    signal: primary.signal,
  })
}

/**
 * Checks for inactive slots that are lost or retain more WAL than `max_wal_size`. The slot of a WAL receiver is always
 * inactive, and the receiver reports its state.
 */
export async function checkIdleSlots(site: Site): Promise<HealthCheckResult> {
  const idle = (await listSlots(site)).filter(
    ({ name, active, walStatus }) =>
      !active && walStatus !== null && walStatus !== 'reserved' && !site.streamSlots?.includes(name),
  )
  const descriptions = idle.map(({ name, walStatus, retainedBytes, invalidationReason: reason }) =>
    walStatus === 'lost'
      ? `${name} is lost${reason ? ` (${reason})` : ''}`
      : `${name} keeps ${retainedBytes} bytes of WAL`,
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
  const name = `slots of ${site.name} are bounded`
  const limit = await withSite(site, (client) => queryValue(client, 'show max_slot_wal_keep_size'))
  if (limit !== '-1') return { name, ok: true, detail: `max_slot_wal_keep_size is ${limit}` }
  return {
    name,
    ok: false,
    detail: 'max_slot_wal_keep_size is -1: while a standby is down, WAL accumulates until the disk is full',
    next: "alter system set max_slot_wal_keep_size = '<size>'; select pg_reload_conf()",
  }
}
