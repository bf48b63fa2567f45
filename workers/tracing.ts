/**
 * Exports OpenTelemetry traces of runs. The libraries are loaded only if the standard `OTEL_*` variables configure an
 * endpoint.
 */
import type { OpenTelemetrySinks } from '@temporalio/interceptors-opentelemetry'
import type { InjectedSinks, WorkerOptions } from '@temporalio/worker'
import { messageOf } from '../src/core/errors.ts'
import { VERSION } from '../src/core/version.ts'
import { logger } from '../src/util/logging/logger.ts'
import { getAgentProxyOptions } from '../src/util/network/proxy.ts'

export interface Tracing {
  /** The sinks that export workflow spans. Pass them to the worker that runs workflows. */
  sinks: InjectedSinks<OpenTelemetrySinks>
  /** Activity interceptors for all workers. */
  activity: NonNullable<NonNullable<WorkerOptions['interceptors']>['activity']>
  /** Flushes the remaining spans. */
  close(): Promise<void>
}

/** Workflow types that are not traced, because they run every minute or remain open as long as a lock is in use. */
const UNTRACED_WORKFLOWS = new Set(['notify', 'resourceLock'])

/** Returns true if the environment enables tracing. */
export const isTraced = (env: NodeJS.ProcessEnv = process.env): boolean =>
  env['OTEL_SDK_DISABLED'] !== 'true' &&
  env['OTEL_TRACES_EXPORTER'] !== 'none' &&
  Boolean(env['OTEL_EXPORTER_OTLP_TRACES_ENDPOINT'] || env['OTEL_EXPORTER_OTLP_ENDPOINT'])

/** Sets up tracing, or returns undefined if it is disabled. */
export async function openTracing(): Promise<Tracing | undefined> {
  if (!isTraced()) return undefined
  const [
    temporal,
    { diag, DiagLogLevel },
    { AsyncLocalStorageContextManager },
    { OTLPTraceExporter },
    { envDetectorSync, Resource },
    sdk,
  ] = await Promise.all([
    import('@temporalio/interceptors-opentelemetry'),
    import('@opentelemetry/api'),
    import('@opentelemetry/context-async-hooks'),
    import('@opentelemetry/exporter-trace-otlp-proto'),
    import('@opentelemetry/resources'),
    import('@opentelemetry/sdk-trace-base'),
  ])
  const log = logger('tracing')
  const warn = (message: string) => log.warn(message)
  diag.setLogger({ error: warn, warn, info: warn, debug: warn, verbose: warn }, DiagLogLevel.WARN)
  const resource = new Resource({ 'service.name': 'holdfast', 'service.version': VERSION }).merge(
    envDetectorSync.detect(),
  )
  const collector =
    process.env['OTEL_EXPORTER_OTLP_TRACES_ENDPOINT'] || process.env['OTEL_EXPORTER_OTLP_ENDPOINT'] || ''
  const httpAgentOptions = { keepAlive: true, ...(URL.canParse(collector) && getAgentProxyOptions(collector)) }
  const spans = new sdk.BatchSpanProcessor(new OTLPTraceExporter({ httpAgentOptions }))
  const provider = new sdk.BasicTracerProvider({ resource, spanProcessors: [spans] })
  // The context manager links the spans of an activity to its run.
  provider.register({ contextManager: new AsyncLocalStorageContextManager().enable() })
  const tracer = provider.getTracer('holdfast')
  const exporter = temporal.makeWorkflowExporter(spans, resource)
  return {
    sinks: {
      exporter: {
        export: {
          fn({ workflowType, workflowId, runId }, workflowSpans) {
            // Passes only the ids, so that other workflow data, such as the last result, stays out of traces.
            if (!UNTRACED_WORKFLOWS.has(workflowType))
              exporter.export.fn({ workflowType, workflowId, runId } as never, workflowSpans)
          },
        },
      },
    },
    activity: [
      (context) =>
        UNTRACED_WORKFLOWS.has(context.info.workflowType ?? '')
          ? {}
          : { inbound: new temporal.OpenTelemetryActivityInboundInterceptor(context, { tracer }) },
    ],
    // An unreachable collector must not fail the worker's shutdown.
    close: () => spans.shutdown().catch((error: unknown) => warn(messageOf(error))),
  }
}
