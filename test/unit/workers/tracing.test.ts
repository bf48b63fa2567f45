import { expect, it } from 'vitest'
import { isTraced } from '../../../workers/tracing.ts'

it.each([
  ['without an endpoint', {}, false],
  ['with one for everything', { OTEL_EXPORTER_OTLP_ENDPOINT: 'http://127.0.0.1:4318' }, true],
  ['with one for traces', { OTEL_EXPORTER_OTLP_TRACES_ENDPOINT: 'http://127.0.0.1:4318/v1/traces' }, true],
  [
    'where they are turned off',
    { OTEL_EXPORTER_OTLP_ENDPOINT: 'http://127.0.0.1:4318', OTEL_TRACES_EXPORTER: 'none' },
    false,
  ],
  [
    'where all of it is turned off',
    { OTEL_EXPORTER_OTLP_ENDPOINT: 'http://127.0.0.1:4318', OTEL_SDK_DISABLED: 'true' },
    false,
  ],
])('decides from the environment whether to trace: %s', (_, env, traced) => {
  expect(isTraced(env)).toBe(traced)
})
