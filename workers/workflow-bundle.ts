/** Provides the workflow bundle that a worker runs. */
import { fileURLToPath } from 'node:url'
import type { WorkflowBundleOption } from '@temporalio/worker'
import { errors } from '../src/core/errors.ts'
import { run } from '../src/util/process/run.ts'
import { isTraced } from './tracing.ts'

const IS_COMPILED = import.meta.url.endsWith('.js')

/**
 * Returns the path of a bundle in a release. Tracing needs a bundle of its own, because it adds interceptors to the
 * workflows.
 */
export const prebuiltBundlePath = (traced: boolean): string =>
  fileURLToPath(new URL(`../dist/workflows${traced ? '-traced' : ''}.cjs`, import.meta.url))

/**
 * Returns Holdfast's workflow bundle. A release has it prebuilt. A clone builds it, which takes seconds, unless
 * HOLDFAST_WORKFLOW_BUNDLE names a file and tracing is disabled.
 */
export async function loadWorkflowBundle(): Promise<WorkflowBundleOption> {
  const traced = isTraced()
  if (IS_COMPILED) return { codePath: prebuiltBundlePath(traced) }
  const codePath = process.env['HOLDFAST_WORKFLOW_BUNDLE']
  return codePath && !traced ? { codePath } : { code: await bundleWorkflows(undefined, undefined, traced) }
}

/**
 * Returns a workflow bundle as source code. Runs the bundler in a child process, so that its memory (about 170 MB) is
 * freed afterwards.
 *
 * @param file - The workflow entry file. Defaults to Holdfast's own workflows.
 */
export async function bundleWorkflows(signal?: AbortSignal, file?: string, traced = false): Promise<string> {
  const program = fileURLToPath(new URL('./bundle-program.ts', import.meta.url))
  const args = [program, ...(traced ? ['--traced'] : []), ...(file ? [file] : [])]
  const { stdout, truncated } = await run({ program: process.execPath, args }, { timeoutMs: 120_000, signal })
  if (truncated) throw errors.unexpected(`the workflow bundle exceeds ${stdout.length} bytes and was truncated`)
  return stdout
}
