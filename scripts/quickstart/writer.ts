/**
 * Simulates an application that resolves the database's DNS name, inserts rows and logs the outcome of each write.
 *
 * Each log line starts with `a` (acknowledged), `f` (definitely failed) or `u` (outcome unknown). An ID is never
 * retried.
 *
 * Usage: `node writer.ts '<WriterOptions as JSON>'`
 */
import { createWriteStream } from 'node:fs'
import { setTimeout as pause } from 'node:timers/promises'
import pg from 'pg'
import { resolveCurrentAddress } from '../toolbox/dns.ts'

interface WriterOptions {
  dns: string
  name: string
  port: number
  /** The pooler to connect to. If set, the pooler resolves the name. */
  pooler?: { host: string; port: number }
  dbname: string
  log: string
  clients: number
  /**
   * Pause between two writes of a client. With 0 it writes as fast as the server responds, which saturates the machine.
   */
  pauseMs: number
  /** Pause before a client connects again after a failed write. The default is 0. */
  retryMs?: number
  first: number
}

const options = JSON.parse(process.argv[2] ?? '{}') as WriterOptions
const log = createWriteStream(options.log, { flags: 'a' })
let stopping = false
let next = options.first
for (const signal of ['SIGTERM', 'SIGINT'] as const)
  process.on(signal, () => {
    stopping = true
  })

const record = (outcome: 'a' | 'f' | 'u', id: number): void => void log.write(`${outcome} ${id} ${Date.now()}\n`)

async function connect(): Promise<pg.Client> {
  const { pooler, name, dns, port } = options
  const server = pooler ?? { host: await resolveCurrentAddress(name, dns), port }
  if (!server.host) throw new Error(`${name} does not resolve`)
  const client = new pg.Client({
    ...server,
    user: 'postgres',
    database: options.dbname,
    connectionTimeoutMillis: 2_000,
    // A paused pooler holds queries, and fails them itself after its `query_wait_timeout`.
    query_timeout: pooler ? undefined : 5_000,
    application_name: 'writer',
  })
  client.on('error', () => {})
  await client.connect()
  return client
}

/**
 * Returns true if the server rejected the write, for example because it is read-only. After any other error the write
 * may have committed.
 */
function isDefiniteFailure(error: unknown): boolean {
  const code = (error as { code?: string }).code ?? ''
  return /^(25006|42|23|0A|57P03)/.test(code)
}

async function runClient(): Promise<void> {
  while (!stopping) {
    let client: pg.Client
    try {
      client = await connect()
    } catch {
      await pause(options.retryMs ?? 50)
      continue
    }
    while (!stopping) {
      const id = next++
      try {
        await client.query('insert into writes (id, note) values ($1, $2)', [id, 'written by the quickstart'])
        record('a', id)
        if (options.pauseMs > 0) await pause(options.pauseMs)
      } catch (error) {
        record(isDefiniteFailure(error) ? 'f' : 'u', id)
        break
      }
    }
    await client.end().catch(() => {})
    if (options.retryMs) await pause(options.retryMs)
  }
}

await Promise.all(Array.from({ length: options.clients }, runClient))
await new Promise<void>((resolve) => log.end(resolve))
