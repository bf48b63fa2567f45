/**
 * The client of a rehearsal. It finds the primary through DNS, inserts rows, and logs each acknowledged write. The log
 * is a file in the scratch directory, so it survives a restart of the worker.
 */
import { randomUUID } from 'node:crypto'
import { Resolver } from 'node:dns/promises'
import { appendFile, readFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import type { Rfc2136Config } from '../../config/schema.ts'
import { type Client, withClient } from '../../postgres/connection/client.ts'
import { quoteIdentifier } from '../../postgres/sql/quote.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'
import { querySite, type Site, siteConnectionString } from '../site.ts'

/** A write whose commit `site` confirmed at the time `at`, in epoch milliseconds. */
interface AcknowledgedWrite {
  id: string
  site: string
  at: number
}

/** The table to which the writer adds one row per write. */
const WRITES_TABLE = 'holdfast_rehearsal.writes'
const WRITE_PAUSE_MS = 10
const RECONNECT_PAUSE_MS = 100

const getLogPath = ({ dataDir }: Site): string => join(dirname(dataDir), 'writes.jsonl')

/** Creates the writer's table, and lets `role` use it. */
export async function createWritesTable(client: Client, role: string): Promise<void> {
  await client.query(`create schema holdfast_rehearsal authorization ${quoteIdentifier(role)};
    create table ${WRITES_TABLE} (id uuid primary key); alter table ${WRITES_TABLE} owner to ${quoteIdentifier(role)}`)
}

/** Inserts one row and returns its ID. Throws if the server refuses the write. */
export async function insertRow(client: Client): Promise<string> {
  const id = randomUUID()
  await client.query(`insert into ${WRITES_TABLE} values ($1)`, [id])
  return id
}

/** Returns the address in the record, without a cache. */
export async function resolveRecord({ server, record }: Rfc2136Config): Promise<string | undefined> {
  const resolver = new Resolver({ timeout: 1_000, tries: 2 })
  resolver.setServers([server])
  return (await resolver.resolve4(record))[0]
}

/**
 * Writes until `signal` aborts, and then throws. Like a real client, reconnects after any error, and caches the DNS
 * answer for its TTL.
 */
export async function writeContinuously(sites: Site[], traffic: Rfc2136Config, signal: AbortSignal): Promise<void> {
  let cached: { address?: string; expiresAt: number } = { expiresAt: 0 }
  const connectAndWrite = async () => {
    if (Date.now() >= cached.expiresAt)
      cached = { address: await resolveRecord(traffic), expiresAt: Date.now() + traffic.ttl * 1000 }
    const site = sites.find(({ address }) => address === cached.address)
    if (!site) return
    await withClient(siteConnectionString(site), { signal, applicationName: 'holdfast-rehearsal' }, async (client) => {
      while (!signal.aborted) {
        const write: AcknowledgedWrite = { id: await insertRow(client), site: site.name, at: Date.now() }
        await appendFile(getLogPath(site), `${JSON.stringify(write)}\n`)
        await delay(WRITE_PAUSE_MS)
      }
    })
  }
  // Errors are expected during a switch. An outage shows as a gap in the log.
  while (!signal.aborted) await connectAndWrite().then(pause, pause)
  // A worker that shuts down must not report success, so that the next worker continues to write.
  signal.throwIfAborted()
}

const pause = () => delay(RECONNECT_PAUSE_MS)

/** Returns the acknowledged writes of the rehearsal that `site` belongs to, oldest first. */
export async function readAcknowledgedWrites(site: Site): Promise<AcknowledgedWrite[]> {
  const lines = (await readFile(getLogPath(site), 'utf8').catch(ifMissing(''))).split('\n')
  // The last line is empty or incomplete.
  return lines.slice(0, -1).map((line) => JSON.parse(line) as AcknowledgedWrite)
}

/** Returns the writes whose rows are missing on the site. */
export async function findMissingWrites(site: Site, writes: AcknowledgedWrite[]): Promise<AcknowledgedWrite[]> {
  const found = new Set((await querySite<{ id: string }>(site, `select id from ${WRITES_TABLE}`)).map(({ id }) => id))
  return writes.filter(({ id }) => !found.has(id))
}
