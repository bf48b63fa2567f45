/** Finds out whether the source of a warm standby still runs. Nothing else warns of two primaries in a promotion. */
import { setTimeout as delay } from 'node:timers/promises'
import { hasErrorCode } from '../core/errors.ts'
import type { ProbeAnswer } from '../core/timeouts.ts'
import { withClient } from '../postgres/connection/client.ts'

/** How long a promotion waits for its source, which may have been lost. */
const SOURCE_TIMEOUT_MS = 3_000

/**
 * Probes whether the source's server accepts connections. A rejected login counts as `yes`. Never throws.
 *
 * @param otherWork - The probe gets three seconds, or until this promise has settled if that is later.
 */
export async function probeSource(
  getConnection: () => Promise<string>,
  otherWork: Promise<unknown>,
): Promise<ProbeAnswer> {
  const ended = new AbortController()
  const { signal } = ended
  const probe = async () => withClient(await getConnection(), { signal, isPooled: true }, async () => 'yes' as const)
  const expired = Promise.allSettled([otherWork, delay(SOURCE_TIMEOUT_MS, undefined, { signal })])
  return Promise.race([probe().catch(classifyFailure), expired.then(() => 'unknown' as const)]).finally(() =>
    ended.abort(),
  )
}

function classifyFailure(error: unknown): ProbeAnswer {
  if (!hasErrorCode(error, 'SOURCE_UNREACHABLE')) return 'unknown'
  // Only a server sends a SQLSTATE, and 57P03 means that it is starting or shutting down. ENOENT is a missing socket.
  const code = String(error.details['sqlstate'])
  if (['ECONNREFUSED', 'ENOENT', '57P03'].includes(code)) return 'no'
  return /^\d\w{4}$/.test(code) ? 'yes' : 'unknown'
}

/** Returns the note about the source for the preview and the result of a promotion. */
export function describeSource(source: string, answer: ProbeAnswer): string {
  const unfenced = 'Holdfast cannot fence it'
  return {
    yes: `THE SOURCE ${source} STILL ANSWERS. ${unfenced}, so stop its applications. Writes after the last applied backup stay only there.`,
    no: `The source ${source} refuses connections from here. ${unfenced}: if it returns, keep the applications away from it.`,
    unknown: `Whether ${source} still runs is unknown, so IT MAY STILL ACCEPT WRITES. ${unfenced}, so make sure that no application writes to it.`,
  }[answer]
}
