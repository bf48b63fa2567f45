/**
 * The baseline of the rounds: a planned switch as an experienced administrator would script it. The script loses no
 * write and fails no client, but it does not verify a fence, keep a record, or recover from its own failure.
 */
import { appendFile, readdir, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { readSiteControlData } from '../../src/failover/control-data.ts'
import { run } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { DATABASE, RECORD, TTL_SECONDS, ZONE } from '../quickstart/names.ts'
import type { DnsServer } from '../toolbox/dns.ts'
import { findProgram } from '../toolbox/find.ts'
import type { PairSite } from '../toolbox/pair.ts'
import { formatPostgresSettings, POSTGRES_BIN } from '../toolbox/postgres.ts'
import { POOLER_DNS_CACHE_MS, type RoundsSession } from './setup.ts'

/** Makes the standby the primary, and the primary its synchronous standby, while PgBouncer holds the clients. */
export async function switchByScript({ stack, pooler, primary: from, standby: to }: RoundsSession): Promise<void> {
  const { slot } = stack.pair
  // These commands shorten the outage, and run before it begins.
  await from.query('checkpoint')
  await to.query('checkpoint')
  await to.query(`select pg_create_physical_replication_slot('${slot}', true)`)

  await pooler.admin(`PAUSE ${DATABASE}`)
  const dnsCacheExpiry = delay(POOLER_DNS_CACHE_MS)
  await from.query("select pg_terminate_backend(active_pid) from pg_replication_slots where slot_type = 'logical'")
  await runSupervisor(from, 'stop')
  const { checkpointLsn } = await readSiteControlData({ dataDir: from.config.dataDir, binDir: POSTGRES_BIN })
  await awaitRow(to, `select where pg_last_wal_replay_lsn() > '${checkpointLsn}'`)
  await to.query('select pg_promote()')
  await updateRecord(stack.dns, to)
  await configureStandby(from, to, slot)
  await runSupervisor(from, 'start')
  await awaitRow(to, "select from pg_stat_replication where state = 'streaming' and sync_state = 'quorum'")
  await dnsCacheExpiry
  await pooler.admin(`RESUME ${DATABASE}`)
}

/** Runs the same supervisor command that Holdfast is configured with. */
async function runSupervisor(site: PairSite, verb: 'start' | 'stop'): Promise<void> {
  const [program = '', ...args] = site.config.supervisor[verb]
  await run({ program, args })
}

async function awaitRow(site: PairSite, sql: string): Promise<void> {
  await until(async () => (await site.query(sql)).length > 0, {
    timeoutMs: 120_000,
    everyMs: 10,
    label: `${site.name} to return: ${sql}`,
  })
}

async function updateRecord({ address, port, key }: DnsServer, site: PairSite): Promise<void> {
  const lines = [
    `key ${key.algorithm}:${key.name} ${key.secret}`,
    `server ${address} ${port}`,
    `zone ${ZONE}`,
    `update delete ${RECORD} A`,
    `update add ${RECORD} ${TTL_SECONDS} A ${site.config.address}`,
    'send',
  ]
  await run({ program: findProgram('nsupdate'), args: ['-v'], stdin: `${lines.join('\n')}\n` })
}

/** Configures the stopped site as a standby of `primary`, and removes its slots, which would retain WAL forever. */
async function configureStandby(
  { name, config: { dataDir } }: PairSite,
  primary: PairSite,
  slot: string,
): Promise<void> {
  const conninfo = `host=${primary.config.address} port=${primary.config.port} user=repl application_name=${name}`
  await appendFile(
    join(dataDir, 'postgresql.auto.conf'),
    formatPostgresSettings({ primary_conninfo: conninfo, primary_slot_name: slot }),
  )
  await writeFile(join(dataDir, 'standby.signal'), '')
  const slotsDir = join(dataDir, 'pg_replslot')
  for (const entry of await readdir(slotsDir)) await rm(join(slotsDir, entry), { recursive: true })
}
