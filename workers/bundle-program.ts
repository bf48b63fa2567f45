/** A program that prints the workflow bundle to stdout. An optional argument names another workflow entry file. */
import { fileURLToPath } from 'node:url'
import { bundleWorkflowCode, DefaultLogger } from '@temporalio/worker'
import { isTraced } from './tracing.ts'

const { code } = await bundleWorkflowCode({
  workflowsPath: process.argv[2] ?? fileURLToPath(new URL('../workflows/index.ts', import.meta.url)),
  logger: new DefaultLogger('WARN'),
  workflowInterceptorModules: isTraced() ? ['@temporalio/interceptors-opentelemetry/lib/workflow-interceptors'] : [],
})
process.stdout.write(code)
