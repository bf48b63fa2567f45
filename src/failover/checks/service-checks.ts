/** Runs the HTTP and SQL checks that test whether the service behind a failover group works for its users. */
import type { CheckConfig } from '../../config/schema.ts'
import { errors } from '../../core/errors.ts'
import { secondsSince } from '../../core/format.ts'
import { describeCheckError, describeCheckValue, runUserSql } from '../../postgres/verify/verification-checks.ts'
import { withResponse } from '../../util/network/http.ts'

export interface ProbeOutcome {
  ok: boolean
  detail: string
}

interface ServiceCheckResult extends ProbeOutcome {
  kind: 'http' | 'sql'
  name: string
  seconds: number
}

export interface ServiceCheckOptions {
  /** Connection string of the site that should be the primary. Required only for SQL checks. */
  connection?: string
  /** Timeout of each check. Default: 10 s. */
  timeoutMs?: number
}

/**
 * Runs the checks concurrently and returns one result per check. A failed check does not throw.
 *
 * @throws CANCELLED if `signal` aborts.
 * @throws CONFIG_INVALID if there is a SQL check and no `connection`.
 */
export async function runServiceChecks(
  checks: CheckConfig[],
  options: ServiceCheckOptions,
  signal: AbortSignal,
): Promise<ServiceCheckResult[]> {
  return Promise.all(checks.map((check) => runCheck(check, options, signal)))
}

async function runCheck(
  check: CheckConfig,
  options: ServiceCheckOptions,
  signal: AbortSignal,
): Promise<ServiceCheckResult> {
  const name = 'http' in check ? `GET ${withoutSecrets(check.http)}` : check.sql
  const startedAt = performance.now()
  const outcome = await runProbe(check, options, signal)
  if (signal.aborted) throw errors.cancelled(`the check ${name} was cancelled`, { object: name, cause: signal.reason })
  return { kind: 'http' in check ? 'http' : 'sql', name, ...outcome, seconds: secondsSince(startedAt) }
}

async function runProbe(check: CheckConfig, options: ServiceCheckOptions, signal: AbortSignal): Promise<ProbeOutcome> {
  const { connection = '', timeoutMs = 10_000 } = options
  if ('sql' in check && !connection)
    throw errors.configInvalid(`Cannot run the check ${check.sql}: no database is configured`, { object: 'checks' })
  const timeout = AbortSignal.timeout(timeoutMs)
  const either = AbortSignal.any([signal, timeout])
  const probe = 'http' in check ? checkHttp(check, either) : checkSql(check.sql, connection, either, timeoutMs)
  const outcome = await probe.catch((error: unknown) => ({ ok: false, detail: describeCheckError(error) }))
  return timeout.aborted && !outcome.ok ? { ok: false, detail: `no answer within ${timeoutMs / 1000} s` } : outcome
}

/**
 * Removes the credentials and the query string from a URL, because the URL appears in workflow histories and reports.
 */
function withoutSecrets(url: string): string {
  const { origin, pathname } = new URL(url)
  return `${origin}${pathname}`
}

/** Sends one GET request and compares the status code. Redirects are not followed. */
async function checkHttp(
  { http, status }: { http: string; status: number },
  signal: AbortSignal,
): Promise<ProbeOutcome> {
  // A pooled connection from before the DNS change would still lead to the old site.
  const actual = await withResponse(http, { signal, newConnection: {} }, (response) => response.status)
  return { ok: actual === status, detail: `status ${actual}${actual === status ? '' : `, expected ${status}`}` }
}

/** Runs the query in a read-only session. The check passes if it returns a single value `true`. */
async function checkSql(
  sql: string,
  connection: string,
  signal: AbortSignal,
  timeoutMs: number,
): Promise<ProbeOutcome> {
  const rows = await runUserSql(connection, { sql, signal, timeoutMs, isLive: true, applicationName: 'holdfast check' })
  const [row] = rows
  if (rows.length !== 1 || row?.length !== 1)
    return {
      ok: false,
      detail: `the query returned ${rows.length} rows with ${row?.length ?? 0} columns instead of one boolean`,
    }
  return { ok: row[0] === true, detail: describeCheckValue(row[0]) }
}
