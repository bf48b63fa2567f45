/**
 * The workflow bundle for test workers. `npm test` builds it once for all files; otherwise it is built on first use.
 */
import { readFile } from 'node:fs/promises'
import { bundleWorkflows } from '../../../workers/workflow-bundle.ts'

let bundled: Promise<string> | undefined

export function workflowCode(): Promise<string> {
  const file = process.env['HOLDFAST_WORKFLOW_BUNDLE']
  bundled ??= file ? readFile(file, 'utf8') : bundleWorkflows()
  return bundled
}
