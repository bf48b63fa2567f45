/**
 * Static checks that run before the tests: types, style and import rules. Each check counts as one test in the final
 * totals.
 */
import { join } from 'node:path'
import { run } from '../../src/util/process/run.ts'
import { type FileResult, firstLine } from './results.ts'

const MAX_OUTPUT_LINES = 100

/** Runs all checks concurrently. Prints the output of each failed check, truncated to 100 lines. */
export function checkSources(
  root: string,
  { say, signal }: { say(line: string): void; signal: AbortSignal },
): Promise<FileResult[]> {
  say('checking types, style and imports')
  const bin = (name: string) => join(root, 'node_modules', '.bin', name)
  const check = async (name: string, program: string, ...args: string[]): Promise<FileResult> => {
    const result = await run({ program, args, cwd: root }, { signal, accept: [0, 1, 2] })
    const output = `${result.stderr}${result.stdout}`.trim()
    const isOk = result.exitCode === 0
    say(isOk ? `ok     ${name}` : `failed ${name}\n${truncateOutput(output)}`)
    return {
      file: 'npm run check',
      passed: Number(isOk),
      failures: isOk ? [] : [{ test: name, error: firstLine(output) }],
      skipped: [],
    }
  }
  return Promise.all([
    // Use one type checker thread. More threads repeat much of the work, and the other checks already use the second
    // core.
    check('types (tsc -p .)', bin('tsc'), '-p', '.', '--checkers', '1', '--pretty', 'false'),
    check('style (biome check .)', bin('biome'), 'check', '.', '--colors=off', '--max-diagnostics=30'),
    check('import rules (scripts/lint)', process.execPath, join(root, 'scripts', 'lint', 'main.ts')),
  ])
}

function truncateOutput(output: string): string {
  const lines = output.split('\n')
  return lines.length > MAX_OUTPUT_LINES
    ? [...lines.slice(0, MAX_OUTPUT_LINES), `… and ${lines.length - MAX_OUTPUT_LINES} more lines: npm run check`].join(
        '\n',
      )
    : output
}
