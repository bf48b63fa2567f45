/** A program that prints a workflow bundle to stdout: `bundle-program.ts [--traced] [ENTRY_FILE]`. */
import { fileURLToPath } from 'node:url'
import { parseArgs } from 'node:util'
import { bundleWorkflowCode, DefaultLogger } from '@temporalio/worker'

const { values, positionals } = parseArgs({ options: { traced: { type: 'boolean' } }, allowPositionals: true })
const { code } = await bundleWorkflowCode({
  workflowsPath: positionals[0] ?? fileURLToPath(new URL('../workflows/index.ts', import.meta.url)),
  preloadModules: [fileURLToPath(new URL('../workflows/lib/preload-zod.ts', import.meta.url))],
  // Stack traces need only the positions. The source text would double the bundle, of which a worker keeps several
  // copies in memory.
  webpackConfigHook: (config) => ({ ...config, devtool: 'inline-nosources-source-map' }),
  logger: new DefaultLogger('WARN'),
  workflowInterceptorModules: values.traced ? ['@temporalio/interceptors-opentelemetry/lib/workflow-interceptors'] : [],
})
process.stdout.write(code)
