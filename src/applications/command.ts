/** An application that is stopped and started by commands of its own. */
import type { CommandApplicationConfig } from '../config/schema/applications.ts'
import { parseDurationSeconds } from '../core/duration.ts'
import { run } from '../process/run.ts'
import type { Application } from './application.ts'

const ALL_EXIT_CODES = Array.from({ length: 256 }, (_, code) => code)

/** Controls an application through user-defined commands. */
export function commandApplication({ stop, start, running, timeout }: CommandApplicationConfig): Application {
  const timeoutMs = parseDurationSeconds(timeout) * 1000
  const runCommand = async ([program = '', ...args]: string[], signal: AbortSignal, accept = [0]) =>
    run({ program, args }, { signal, timeoutMs, accept })
  return {
    inspect: async (signal) => ({ running: running === undefined || (await runCommand(running, signal, ALL_EXIT_CODES)).exitCode === 0 }),
    async stop(signal) {
      await runCommand(stop, signal)
    },
    async start(state, signal) {
      if (state.running) await runCommand(start, signal)
    },
  }
}
