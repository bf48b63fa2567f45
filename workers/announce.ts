/** Sends single messages to the notification channels without Temporal. */
import { hash } from 'node:crypto'
import { constants, lstat, mkdir, open } from 'node:fs/promises'
import { hostname, tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import type { Config } from '../src/config/schema.ts'
import type { NotificationMessage } from '../src/contract/notify.ts'
import { messageOf } from '../src/core/errors.ts'
import { listDueMessages, updateThreads } from '../src/monitoring/notify/due-messages.ts'
import type { Incident } from '../src/monitoring/notify/incidents.ts'
import { send } from '../src/monitoring/notify/send.ts'
import { redact } from '../src/util/logging/redaction.ts'
import { toFailure } from '../src/temporal/runs/convert-failure.ts'

/** A service manager may start a failing service every few seconds. */
const FAILURE_INTERVAL_MS = 3_600_000

/** Returns the messages that announce an event to operators, one for each channel. No later message closes them. */
export function listAnnouncements(
  { notifications }: Config,
  event: Pick<Incident, 'id' | 'title' | 'text'>,
): NotificationMessage[] {
  const at = new Date().toISOString()
  const incidents: Incident[] = [{ ...event, kind: 'schedule', state: event.title, once: true, isImmediate: true }]
  const { threads } = updateThreads(
    { since: at, threads: [], ended: {} },
    { at, incidents, isUnknown: () => false },
    notifications,
  )
  return listDueMessages(threads, at, notifications)
}

/**
 * Tells the operators that `holdfast up` exits with an error, unless it has done so within the last hour. Never throws.
 *
 * @param report - Receives each failed delivery. If all fail, the next call retries.
 */
export async function announceFailure(
  config: Config,
  stateDir: string,
  error: unknown,
  report: (line: string) => void,
): Promise<void> {
  // The state directory may be the cause of the failure, so the time of the last message has a second place.
  const markers = [
    join(stateDir, 'failure-announced'),
    join(tmpdir(), `holdfast-failure-${hash('sha256', stateDir).slice(0, 16)}`),
  ]
  if ((await Promise.all(markers.map(isRecentMarker))).includes(true)) return

  const { message, next } = toFailure(error)
  const title = `holdfast up cannot run on ${hostname()}`
  const text = {
    summary: redact(`${title}. ${message}`),
    impact: redact(`It takes no backups until it runs again. Next: ${next}`),
  }
  let isDelivered = false
  const deliveries = listAnnouncements(config, { id: 'up/start', title, text }).map(async (announcement) => {
    try {
      await send(config, announcement)
      isDelivered = true
    } catch (failure) {
      report(`Cannot notify ${announcement.channel}: ${messageOf(failure)}`)
    }
  })
  await Promise.all(deliveries)

  if (isDelivered) for (const marker of markers) if (await touchMarker(marker)) break
}

async function isRecentMarker(path: string): Promise<boolean> {
  const stats = await lstat(path).catch(() => undefined)
  return (
    stats !== undefined &&
    stats.uid === process.getuid?.() &&
    Math.abs(Date.now() - stats.mtimeMs) < FAILURE_INTERVAL_MS
  )
}

/** Sets the modification time of an empty file, which needs no space on a full disk. Returns false if that fails. */
async function touchMarker(path: string): Promise<boolean> {
  try {
    await mkdir(dirname(path), { recursive: true, mode: 0o700 })
    const file = await open(
      path,
      constants.O_WRONLY | constants.O_CREAT | constants.O_NOFOLLOW | constants.O_NONBLOCK,
      0o600,
    )
    await file.utimes(new Date(), new Date()).finally(() => file.close())
    return true
  } catch {
    return false
  }
}
