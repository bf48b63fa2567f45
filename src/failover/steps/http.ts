/**
 * The step that calls an HTTP endpoint. Messages name only the origin of a URL, because its path and the response may
 * be secret.
 */
import type { HttpStepConfig, HttpStepRequest } from '../../config/schema.ts'
import { isSecretHeader } from '../../applications/plan-steps-config.ts'
import { isLiteralSecret, resolveSecret } from '../../util/settings/secrets.ts'
import { errors } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { withResponse } from '../../util/network/http.ts'
import { probeListener } from '../../util/concurrency/wait.ts'
import { formatSecret, formatTemplate } from '../runbook/shell.ts'
import type { StepJob, StepType } from './step-type.ts'

type Step = HttpStepConfig

export const httpStep: StepType<Step> = {
  describe: ({ method, url }) => `${method} ${(isLiteralSecret(url) && URL.parse(url)?.origin) || 'to a secret URL'}`,

  async precheck(step, job) {
    const { hostname, port, protocol, origin } = await resolveUrl(step.url)
    await resolveHeaders(step)
    if (step.undo) await resolveUrl(step.undo.url)
    if (step.precheck) return send(step, { method: 'GET', url: step.precheck }, job)
    const portNumber = Number(port || (protocol === 'https:' ? 443 : 80))
    const answer = await probeListener(hostname.replace(/^\[|\]$/g, ''), portNumber)
    if (answer === 'yes') return `${origin} accepts connections`
    if (answer === 'unknown')
      throw errors.checkFailed(`The connection to ${origin} timed out`, {
        next: 'check that server, its load and the network',
      })
    throw errors.checkFailed(`${origin} accepts no connection`, {
      next: 'start that server, or correct "url" of the step',
    })
  },

  run: async (step, job) => ({ detail: await send(step, step, job) }),

  async undo(step, job) {
    if (step.undo) await send(step, step.undo, job)
  },

  runbook: (step) => ({
    run: [formatCurl(step, step, step.name)],
    undo: step.undo ? [formatCurl(step, step.undo, `${step.name}_undo`)] : [],
  }),
}

async function send(step: Step, { method, url, body, status }: HttpStepRequest, { signal }: StepJob): Promise<string> {
  const { href, origin } = await resolveUrl(url)
  // A pooled connection from before the DNS change would still lead to the old site.
  const request = { method, json: body, headers: await resolveHeaders(step), signal, newConnection: {} }
  const response = await withResponse(href, request, ({ ok, status }) => ({ ok, status }))
  const detail = `${method} ${origin} returned ${response.status}`
  if (status === undefined ? response.ok : response.status === status) return detail
  throw errors.checkFailed(`${detail}, expected ${status ?? '2xx'}`, {
    next: 'read the log of that server, then retry the step',
    retryable: response.status >= 500,
  })
}

async function resolveUrl(reference: string): Promise<URL> {
  const url = URL.parse(await resolveSecret(reference))
  if (url && /^https?:$/.test(url.protocol)) return url
  throw errors.configInvalid('A URL of the step does not begin with http:// or https://', {
    next: 'correct it in holdfast.yaml',
  })
}

async function resolveHeaders({ headers }: Step): Promise<Record<string, string>> {
  const resolve = async ([name, value]: [string, string]) => [name.toLowerCase(), await resolveSecret(value)]
  return Object.fromEntries(await Promise.all(Object.entries(headers).map(resolve)))
}

function formatCurl({ name, headers }: Step, { method, url, body, status }: HttpStepRequest, variable: string): string {
  const lines = Object.entries(headers).map(([header, value]) => {
    const format = isSecretHeader(header) ? formatSecret : formatTemplate
    return `${quoteShellArg(`${header}: `)}${format(value, `${name}_${header}`)}`
  })
  const curl = [
    `curl -sS -o /dev/null -w '%{http_code}\\n' -X ${method}`,
    // Headers are passed on stdin, because other users can read arguments.
    ...(lines.length > 0 ? ['-H @-'] : []),
    ...(body ? [`-H 'content-type: application/json' -d ${quoteShellArg(JSON.stringify(body))}`] : []),
    formatTemplate(url, `${variable}_url`),
  ].join(' ')
  return `${lines.length > 0 ? `printf '%s\\n' ${lines.join(' ')} |\n  ` : ''}${curl} | grep '^${status ?? 2}'`
}
