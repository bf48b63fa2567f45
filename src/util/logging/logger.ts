/** Structured JSON logging to stderr. stdout is reserved for the output of commands. */
import { type DestinationStream, type Logger, type LoggerOptions, pino } from 'pino'
import { redact } from './redaction.ts'
import { limitRepeats } from './limit-repeats.ts'

export type { Logger } from 'pino'

/**
 * Creates a logger that passes each line to `write`, after redacting secrets from all fields, messages and stack
 * traces. Repeated warnings and errors are limited.
 */
export function createLogger(write: (line: string) => void, level = 'info'): Logger {
  const options: LoggerOptions = {
    level,
    base: { pid: process.pid },
    timestamp: pino.stdTimeFunctions.isoTime,
    formatters: { level: (label) => ({ level: label }) },
    errorKey: 'error',
  }
  const destination: DestinationStream = { write: limitRepeats((line) => write(redact(line))) }
  return pino(options, destination)
}

let root: Logger | undefined
const components = new Map<string, Logger>()

/**
 * Returns the logger of a component. HOLDFAST_LOG_LEVEL sets the level: trace, debug, info (the default), warn or
 * error.
 */
export function logger(component: string): Logger {
  root ??= createLogger((line) => process.stderr.write(line), process.env.HOLDFAST_LOG_LEVEL || 'info')
  const child = components.get(component) ?? root.child({ component })
  components.set(component, child)
  return child
}

/** Sets the level unless HOLDFAST_LOG_LEVEL does. Also applies to the loggers that modules created when they loaded. */
export function setDefaultLogLevel(level: 'warn' | 'error'): void {
  if (process.env.HOLDFAST_LOG_LEVEL) return
  process.env.HOLDFAST_LOG_LEVEL = level
  for (const existing of [root, ...components.values()]) if (existing) existing.level = level
}
