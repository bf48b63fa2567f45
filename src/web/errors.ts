/** Converts errors to HTTP responses: RFC 9457 problem details for the API, and error pages for browsers. */
import type { FastifyError } from 'fastify'
import { hasZodFastifySchemaValidationErrors } from 'fastify-type-provider-zod'
import { html } from 'ghtml'
import { z } from 'zod'
import type { Principal } from './roles.ts'
import { errors, EXIT } from '../core/errors.ts'
import { toFailure } from '../temporal/runs/convert-failure.ts'
import { actionBar, linkButton, notice, pageHeading, renderNextStep } from './pages/components.ts'
import { renderPage } from './pages/layout.ts'

/** An RFC 9457 problem document, extended with Holdfast's error code and hint. */
export const problemSchema = z.object({
  type: z.string().describe('urn:holdfast:error: followed by the code'),
  title: z.string(),
  status: z.number().int(),
  detail: z.string().describe('what failed, and why'),
  code: z.string().describe('a stable error code from docs/errors.md, such as NOT_FOUND'),
  message: z.string().describe('the same text as detail'),
  next: z.string().describe('what to do next'),
  object: z.string().nullable().describe('the name of the affected object'),
})
type HttpProblem = z.infer<typeof problemSchema>

/** Converts any error to a problem document with a suitable HTTP status. */
export function toHttpProblem(error: unknown): HttpProblem {
  const { exitCode, ...failure } = toFailure(convertFastifyError(error))
  const status = selectHttpStatus(failure.code, exitCode, error)
  return {
    type: `urn:holdfast:error:${failure.code}`,
    title: PROBLEM_TITLES[status],
    status,
    detail: failure.message,
    ...failure,
  }
}

/** Converts Fastify's client errors, such as an oversized, malformed or invalid body, to INPUT_INVALID. */
function convertFastifyError(error: unknown): unknown {
  if (hasZodFastifySchemaValidationErrors(error)) {
    const messages = error.validation.map(({ instancePath, message }) =>
      [instancePath.slice(1).replaceAll('/', '.'), message].filter(Boolean).join(': '),
    )
    return errors.inputInvalid(messages.join('; '), {
      next: 'correct the listed fields; /api/docs describes the input of each route',
    })
  }
  const { statusCode, message } = error as FastifyError
  return statusCode !== undefined && statusCode < 500 ? errors.inputInvalid(message) : error
}

const STATUS_BY_ERROR_CODE: Record<string, ProblemStatus> = { UNAUTHENTICATED: 401, PERMISSION_DENIED: 403 }
const STATUS_BY_EXIT_CODE: Record<number, ProblemStatus> = {
  [EXIT.usage]: 400,
  [EXIT.notFound]: 404,
  [EXIT.refused]: 409,
  [EXIT.busy]: 409,
  [EXIT.unreachable]: 503,
}

function selectHttpStatus(code: string, exitCode: number, error: unknown): ProblemStatus {
  const { statusCode } = error as FastifyError
  if (statusCode !== undefined && statusCode >= 400 && statusCode < 500)
    return statusCode in PROBLEM_TITLES ? (statusCode as ProblemStatus) : 400
  // A configuration error is a server error, because the client cannot fix it by changing the request.
  if (code === 'CONFIG_INVALID' || code === 'SECRET_MISSING') return 500
  return STATUS_BY_ERROR_CODE[code] ?? STATUS_BY_EXIT_CODE[exitCode] ?? 500
}

/** Every status that an error response can have, with its title. The OpenAPI document lists the same statuses. */
export const PROBLEM_TITLES = {
  400: 'The request is not valid',
  401: 'Sign in first',
  403: 'Permission denied',
  404: 'Not found',
  409: 'The request conflicts with the current state',
  413: 'The request is too large',
  415: 'The content type is not supported',
  429: 'Too many requests',
  500: 'The request failed',
  503: 'A server cannot be reached',
}
type ProblemStatus = keyof typeof PROBLEM_TITLES

/** Renders an error as an HTML page. `formUrl` is the address of the page whose form was refused. */
export function problemPage(
  { title, message, next, code }: HttpProblem,
  person: Principal | undefined,
  formUrl?: string,
): string {
  const details = [html`<p><b>${message}</b></p>`, renderNextStep(next), html`<p class="quiet">${code}</p>`]
  // Only the path is used, with one leading slash, so that the link cannot lead to another site.
  const form = URL.parse(formUrl ?? '')
  const back =
    form &&
    html`<a class="button primary" id="back" href="${`/${form.pathname.replace(/^[/\\]+/, '')}${form.search}`}">Back to the form</a><script src="/back.js" defer></script>`
  const main =
    pageHeading(title) + notice('bad', undefined, details) + actionBar(back ?? linkButton('All sources', '/'))
  return renderPage({ title, person }, main)
}
