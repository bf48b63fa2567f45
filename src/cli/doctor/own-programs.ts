/** Programs that the configuration itself names: those of the user, whose versions Holdfast does not know how to ask for. */
import type { Config } from '../../config/schema.ts'

interface UserProgram {
  program: string
  /** The configuration key that names the program. */
  where: string
}

const COMMAND_KEYS = new Set([
  ...['start', 'stop', 'mask', 'unmask', 'isolate', 'readBack', 'release', 'running', 'run', 'check', 'command', 'provision', 'shell'],
  ...['capture', 'restore', 'verify', 'counts', 'fingerprint', 'destroy', 'openCheck'],
])

/**
 * Returns the program of each user-defined command in the configuration. Skips programs that contain a placeholder, and entries under
 * `checks`.
 */
export function listUserPrograms(config: Config): UserProgram[] {
  return findUserPrograms(config, []).filter(({ program }) => !program.includes('{'))
}

function findUserPrograms(value: unknown, at: string[]): UserProgram[] {
  const where = at.join('.')
  const [key = '', parentKey] = at.toReversed()
  if (typeof value === 'string') return parentKey === 'programs' ? [{ program: value, where }] : []
  if (typeof value !== 'object' || value === null || key === 'checks') return []
  const [program]: unknown[] = Array.isArray(value) && COMMAND_KEYS.has(key) ? value : []
  if (typeof program === 'string') return [{ program, where }]
  return Object.entries(value).flatMap(([inner, of]) => findUserPrograms(of, [...at, inner]))
}
