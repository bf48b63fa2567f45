/** Builds the workflow bundle that a worker runs. */
import { fileURLToPath } from 'node:url'
import { errors } from '../src/core/errors.ts'
import { run } from '../src/process/run.ts'

/**
 * Returns the workflow bundle as source code. Runs the bundler in a child process, so that its memory (about 170 MB) is freed afterwards.
 *
 * @param file - The workflow entry file. Defaults to Holdfast's own workflows.
 */
export async function bundleWorkflows(signal?: AbortSignal, file?: string): Promise<string> {
  const program = fileURLToPath(new URL('./bundle-program.ts', import.meta.url))
  const options = { timeoutMs: 120_000, signal }
  const { stdout, truncated } = await run({ program: process.execPath, args: file ? [program, file] : [program] }, options)
  if (truncated) throw errors.unexpected(`the workflow bundle exceeds ${stdout.length} bytes and was truncated`)
  return stdout
}
