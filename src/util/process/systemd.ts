/** Runs the privileged commands that manage a systemd service, and tells systemd when a service is ready. */
import { execFile } from 'node:child_process'
import { errors } from '../../core/errors.ts'
import { requireProgram } from './command.ts'
import { run } from './run.ts'

/**
 * Returns a function that reports readiness, or undefined if this process is not a systemd service of `Type=notify`.
 *
 * Call it before any program is started. It removes NOTIFY_SOCKET from the environment, because a restored PostgreSQL
 * instance would otherwise report its own shutdown as the service's shutdown.
 *
 * @see https://www.freedesktop.org/software/systemd/man/latest/sd_notify.html
 */
export function takeReadinessNotifier(): (() => Promise<unknown>) | undefined {
  const { NOTIFY_SOCKET } = process.env
  delete process.env['NOTIFY_SOCKET']
  // Node cannot send to a Unix datagram socket itself.
  return NOTIFY_SOCKET ? () => run({ program: 'systemd-notify', args: ['--ready'], env: { NOTIFY_SOCKET } }) : undefined
}

/**
 * Runs a command as root, through sudo if necessary, and returns its stdout. Unlike `run`, it keeps the terminal, so
 * that sudo can ask for a password.
 *
 * @param stdin - The input of the command. Pass secrets here, because sudo logs the arguments.
 * @throws PROCESS_FAILED if sudo refuses, or the command fails.
 */
export function runAsRoot(words: readonly string[], stdin = ''): Promise<string> {
  const [program = '', ...args] = process.getuid?.() === 0 ? words : ['sudo', '--', ...words]
  const { promise, resolve, reject } = Promise.withResolvers<string>()
  const child = execFile(requireProgram({ program }), args, (error, stdout, stderr) => {
    if (!error) return resolve(stdout)
    const next = 'run the command in a terminal as a user who may use sudo, or as root'
    reject(
      errors.processFailed(`Cannot run ${words[0]} as root: ${stderr.trim() || error.message}`, {
        object: words[0],
        next,
      }),
    )
  })
  // If the command does not read its input, its exit code decides.
  child.stdin?.on('error', () => {}).end(stdin)
  return promise
}
