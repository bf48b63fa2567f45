/** Process groups: a program and all it started that did not leave it on purpose. */
import { readdirSync, readFileSync } from 'node:fs'

/** True if the process group has a running member. Zombies, which accumulate in a container without init, do not count. */
export function isGroupAlive(group: number): boolean {
  if (!groupExists(group)) return false
  if (process.platform !== 'linux') return true
  const states = readdirSync('/proc').flatMap((entry) => (/^\d+$/.test(entry) ? (memberState(entry, group) ?? []) : []))
  // If no member is visible, the members have either just ended or /proc hides them.
  return states.length === 0 ? groupExists(group) : states.some((state) => state !== 'Z' && state !== 'X')
}

function groupExists(group: number): boolean {
  try {
    return process.kill(-group, 0)
  } catch (error) {
    return (error as NodeJS.ErrnoException).code !== 'ESRCH'
  }
}

/** Returns the state letter of the process, or undefined if it is in another group or cannot be read. */
function memberState(pid: string, group: number): string | undefined {
  try {
    // The process name, in parentheses, may itself contain spaces and parentheses.
    const stat = readFileSync(`/proc/${pid}/stat`, 'utf8')
    const [state, , processGroup] = stat.slice(stat.lastIndexOf(')') + 2).split(' ')
    return Number(processGroup) === group ? state : undefined
  } catch {
    return undefined
  }
}
