/**
 * A vitest setup file that records the CPU time of each test file, including the servers and programs that it started.
 */
import { readFileSync } from 'node:fs'
import { afterAll } from 'vitest'

declare module 'vitest' {
  interface TaskMeta {
    cpuSeconds?: number
  }
}

/** Linux reports CPU time in hundredths of a second. */
const TICKS_PER_SECOND = 100

const before = cpuSeconds()
// Vitest runs `afterAll` hooks in reverse order, so this hook runs last, after the test file's servers have exited.
// biome-ignore lint/correctness/noEmptyPattern: vitest parses the destructuring pattern to find the requested fixtures
afterAll(({}, suite) => {
  suite.meta.cpuSeconds = cpuSeconds() - before
})

/** Returns the CPU time of this process and of its exited children. */
function cpuSeconds(): number {
  const stat = readFileSync('/proc/self/stat', 'utf8')
  // Field 2 is the program name, which may contain spaces. Fields 14 to 17 are the user and system times of the process
  // and its children.
  const times = stat
    .slice(stat.lastIndexOf(')') + 2)
    .split(' ')
    .slice(11, 15)
  return times.reduce((sum, ticks) => sum + Number(ticks), 0) / TICKS_PER_SECOND
}
