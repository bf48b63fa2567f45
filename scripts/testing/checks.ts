/** Static checks that run before the tests: types, style and import rules. Each check counts as one test in the final totals. */
import { join } from 'node:path'
import { run } from '../../src/process/run.ts'

export interface SourceCheck {
  name: string
  ok: boolean
  output: string
}

const MAX_OUTPUT_LINES = 100

/** Runs all checks concurrently. The output of each is truncated to 100 lines. */
export function checkSources(root: string, signal: AbortSignal): Promise<SourceCheck[]> {
  const bin = (name: string) => join(root, 'node_modules', '.bin', name)
  const check = async (name: string, program: string, ...args: string[]): Promise<SourceCheck> => {
    const result = await run({ program, args, cwd: root }, { signal, accept: [0, 1, 2] })
    return { name, ok: result.exitCode === 0, output: truncateOutput(`${result.stdout}${result.stderr}`.trim()) }
  }
  return Promise.all([
    // Use one type checker thread. More threads repeat much of the work, and the other checks already use the second core.
    check('types (tsc -p .)', bin('tsc'), '-p', '.', '--checkers', '1', '--pretty', 'false'),
    check('style (biome check .)', bin('biome'), 'check', '.', '--colors=off', '--max-diagnostics=30'),
    check('import rules (scripts/lint)', process.execPath, join(root, 'scripts', 'lint', 'main.ts')),
  ])
}

function truncateOutput(output: string): string {
  const lines = output.split('\n')
  return lines.length > MAX_OUTPUT_LINES
    ? [...lines.slice(0, MAX_OUTPUT_LINES), `… and ${lines.length - MAX_OUTPUT_LINES} more lines: npm run check`].join('\n')
    : output
}
