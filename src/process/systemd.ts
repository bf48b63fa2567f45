/** Tells systemd when a service is ready. */
import { run } from './run.ts'

/**
 * Returns a function that reports readiness, or undefined if this process is not a systemd service of `Type=notify`.
 *
 * Call it before any program is started. It removes NOTIFY_SOCKET from the environment, because a restored PostgreSQL instance would
 * otherwise report its own shutdown as that of the service.
 *
 * @see https://www.freedesktop.org/software/systemd/man/latest/sd_notify.html
 */
export function takeReadinessNotifier(): (() => Promise<unknown>) | undefined {
  const { NOTIFY_SOCKET } = process.env
  delete process.env['NOTIFY_SOCKET']
  // Node cannot send to a Unix datagram socket itself.
  return NOTIFY_SOCKET ? () => run({ program: 'systemd-notify', args: ['--ready'], env: { NOTIFY_SOCKET } }) : undefined
}
