/** The signals that ask a Holdfast process to clean up and stop. */

/** Ctrl-C, a service manager or `kill`, and a closed terminal or SSH session. */
export const STOP_SIGNALS = ['SIGINT', 'SIGTERM', 'SIGHUP'] as const
