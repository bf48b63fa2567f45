/**
 * The step that holds clients in PgBouncer during a switch: it pauses one database before the fence, and resumes it
 * after the DNS change.
 *
 * @see https://www.pgbouncer.org/usage.html#process-controlling-commands
 */
import { isIP } from 'node:net'
import { setTimeout as delay } from 'node:timers/promises'
import type { PgBouncerStepConfig } from '../../config/schema.ts'
import { resolveSecret } from '../../util/settings/secrets.ts'
import { errors, messageOf } from '../../core/errors.ts'
import { parseDurationMs, parseDurationSeconds } from '../../core/format.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { type Client, formatConnection, parseConnection, withClient } from '../../postgres/connection/client.ts'
import { becomesTrue } from '../../util/concurrency/wait.ts'
import { awaitPrimary, requirePrimary } from '../checks/client-connection.ts'
import { formatPsql } from '../runbook/shell.ts'
import type { StepJob, StepType } from './step-type.ts'

type Step = PgBouncerStepConfig

const RESUME_TIMEOUT_MS = 10_000
/** Longer than PgBouncer's default `server_login_retry`, for which it does not reconnect after a failed connection. */
const RECONNECT_TIMEOUT_MS = 30_000

export const pgbouncerStep: StepType<Step> = {
  describe: ({ database }, { to }) => `pause ${database} in PgBouncer, and resume it when ${to} is the primary`,

  async precheck(step, job) {
    const { host, paused, poolMode } = await withConsole(step, job.signal, (admin) => readDatabase(admin, step))
    const unfit = (problem: string, next: string) =>
      errors.checkFailed(`${step.database} in PgBouncer ${problem}`, { next })
    if (paused) throw unfit('is paused', `in its admin console, run: RESUME ${step.database}`)
    if (Object.values(job.group.sites).some(({ address }) => address === host))
      throw unfit(
        `connects to ${host}, which is the address of one site`,
        'in pgbouncer.ini, set host to the name that follows the primary',
      )
    if (job.mode === 'unplanned') return 'the admin console answers'
    if (poolMode === 'session')
      throw unfit(
        'uses session pooling, so PAUSE would wait for every client to disconnect',
        'use transaction pooling, or remove the step',
      )
    const ttl = Math.max(0, ...job.group.traffic.map((traffic) => traffic.ttl))
    if (
      step.waitForTtl &&
      !isIP(host) &&
      ttl >= Math.min(parseDurationSeconds(step.maxPause), parseDurationSeconds(step.timeout))
    )
      throw unfit(
        `would be resumed before the TTL of ${ttl} s has passed, and could still connect to the old site`,
        'lower "ttl" of the traffic, or raise "maxPause" and "timeout" of the step',
      )
    await requirePrimary(await resolvePooledConnection(step, job), job.signal)
    return `${step.database} reaches the primary through ${host}`
  },

  async run(step, job) {
    const isPlanned = job.mode === 'planned'
    try {
      return await withConsole(step, job.signal, async (admin) => {
        const { host, dnsMaxTtlMs } = await readDatabase(admin, step)
        // PgBouncer has no command that clears its DNS cache. Waiting for the expiry now, while clients are served,
        // shortens the pause.
        const hasExpired = async () => !(await readCacheSeconds(admin, host))
        const wait = {
          timeoutMs: Math.min(dnsMaxTtlMs, 15_000),
          label: 'the DNS cache of PgBouncer',
          signal: job.signal,
        }
        if (isPlanned) await becomesTrue(hasExpired, wait)
        await job.requireCurrent()
        const detail = await (isPlanned ? pause : dropConnections)(step, admin)
        const cacheSeconds = await withConsole(step, job.signal, (second) => readCacheSeconds(second, host))
        // PgBouncer rounds the remaining time down to whole seconds.
        return {
          detail,
          releaseAt: Date.now() + (cacheSeconds === undefined ? 0 : Math.min((cacheSeconds + 1) * 1000, dnsMaxTtlMs)),
        }
      })
    } catch (error) {
      // The workflow resumes the database too, in case this attempt cannot.
      await job
        .requireCurrent()
        .then(() => resume(step))
        .catch(() => {})
      throw error
    }
  },

  undo: (step) => resume(step),

  runbook({ name, connection, database }, { mode }) {
    const adminConsole = connection.includes('://') ? connection : `${connection} dbname=pgbouncer`
    const admin = (command: string) => formatPsql(adminConsole, name, quoteShellArg(command))
    const resumeCommand = admin(`RESUME "${database}"`)
    const host = `$(${admin('SHOW DATABASES')} | awk -F'|' '$1 == "${database}" { print $2 }')`
    const cacheSeconds = `$(${admin('SHOW DNS_HOSTS')} | awk -F'|' -v host="$host" '$1 == host { print $2 + 1 }')`
    const awaitDrained = `while ${admin('SHOW SERVERS')} | cut -d'|' -f3 | grep -Fx ${quoteShellArg(database)}; do sleep 1; done`
    return {
      run: mode === 'planned' ? [admin(`PAUSE "${database}"`), awaitDrained] : [admin(`KILL "${database}"`)],
      undo: [resumeCommand],
      release: [`host=${host}`, `cached=${cacheSeconds}`, 'sleep "$((cached + 0))"', resumeCommand],
    }
  },

  async release(step, job, { releaseAt, dnsCacheExpiresAt }) {
    try {
      // A connection to the old address would fail, and PgBouncer would then reject queries for `server_login_retry`.
      const { host } = await withConsole(step, job.signal, (admin) => readDatabase(admin, step))
      const resumeAt = Math.max(releaseAt, step.waitForTtl && !isIP(host) ? dnsCacheExpiresAt : 0)
      await delay(Math.max(0, resumeAt - Date.now()), undefined, { signal: job.signal })
    } finally {
      await resume(step)
    }
    await awaitPrimary(await resolvePooledConnection(step, job), {
      timeoutMs: RECONNECT_TIMEOUT_MS,
      signal: job.signal,
    })
    return { detail: `${step.database} is resumed, and reaches the new primary` }
  },
}

/**
 * Pauses the database, and waits until its server connections are closed. The console stays blocked if that takes too
 * long.
 */
async function pause(step: Step, admin: Client): Promise<string> {
  const { database, drainTimeout } = step

  // Once any client has used WAIT_CLOSE, PgBouncer 1.26.1 answers PAUSE at once, so its reply does not show that the
  // pool is drained.
  let reply: Promise<unknown> | undefined
  const isDrained = async () => {
    reply ??= admin.query(`PAUSE "${database}"`)
    await reply
    const { rows: servers } = await admin.query<{ database: string }>('SHOW SERVERS')
    return !servers.some((server) => server.database === database) && (await readDatabase(admin, step)).paused
  }
  const wait = { timeoutMs: parseDurationMs(drainTimeout), everyMs: 10, label: `${database} to be paused` }
  if (await becomesTrue(isDrained, wait)) return `${database} is paused`
  throw errors.checkFailed(
    `Cannot pause ${database} in PgBouncer: a transaction was still open after ${drainTimeout}`,
    {
      next: 'find it with SHOW SERVERS in the admin console, and end it or wait for it; then retry the step',
      retryable: false,
    },
  )
}

/**
 * Drops all connections of the database, and leaves it paused. PAUSE would wait for transactions on a dead primary, and
 * would not end the wait of `server_login_retry` that began with the crash.
 */
async function dropConnections({ database }: Step, admin: Client): Promise<string> {
  await admin.query(`KILL "${database}"`)
  return `${database} is paused; its connections to the old primary were dropped`
}

/** Resumes the database. Has its own timeout, because it must also run after a cancellation. */
function resume(step: Step): Promise<void> {
  return withConsole(step, AbortSignal.timeout(RESUME_TIMEOUT_MS), async (admin) => {
    // A pause has closed all server connections. Without one, they may still lead to the old primary.
    await admin.query(`RESUME "${step.database}"`).catch(async (error: unknown) => {
      if (!/is not paused/.test(messageOf(error))) throw error
      await admin.query(`RECONNECT "${step.database}"`)
    })
  })
}

async function withConsole<T>(
  { connection }: Step,
  signal: AbortSignal,
  use: (admin: Client) => Promise<T>,
): Promise<T> {
  return withClient(await resolveSecret(connection), { database: 'pgbouncer', isPooled: true, signal }, use)
}

async function readDatabase(admin: Client, { database }: Step) {
  const { rows } = await admin.query<{ name: string; host: string | null; paused: number; pool_mode: string | null }>(
    'SHOW DATABASES',
  )
  const row = rows.find(({ name }) => name === database)
  if (!row)
    throw errors.configInvalid(
      `PgBouncer has no database ${database}; it has ${rows.map(({ name }) => name).join(', ')}`,
      {
        next: 'correct "database" of the step in holdfast.yaml',
      },
    )
  const settings = (await admin.query<{ key: string; value: string }>('SHOW CONFIG')).rows
  const setting = (name: string) => settings.find(({ key }) => key === name)?.value
  const poolMode = row.pool_mode ?? setting('pool_mode')
  return {
    host: row.host ?? '',
    paused: row.paused === 1,
    poolMode,
    dnsMaxTtlMs: Number(setting('dns_max_ttl')) * 1000,
  }
}

/**
 * Returns the whole seconds for which PgBouncer still caches the address of a host, or undefined if it has never
 * resolved the host.
 */
async function readCacheSeconds(admin: Client, host: string): Promise<number | undefined> {
  const entry = (await admin.query<{ hostname: string; ttl: string }>('SHOW DNS_HOSTS')).rows.find(
    ({ hostname }) => hostname === host,
  )
  return entry && Number(entry.ttl)
}

/**
 * Returns the group's `clientConnection`, redirected to this PgBouncer, which may be one of several behind the clients'
 * address.
 */
async function resolvePooledConnection(step: Step, { group }: StepJob): Promise<string> {
  const { host, hostaddr, port = '5432' } = parseConnection(await resolveSecret(step.connection))
  return formatConnection(parseConnection(await resolveSecret(group.clientConnection ?? '')), {
    host,
    hostaddr,
    port,
    dbname: step.database,
  })
}
