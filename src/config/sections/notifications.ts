/** Schema of `notifications`: channels, and the delay and routing of each severity. */
import { z } from 'zod'
import { INCIDENT_KINDS, type IncidentKind, PLACEHOLDER, SEVERITIES, WEBHOOK_FIELDS } from '../../contract/notify.ts'
import { duration, file, name, plainUrl, secret } from '../../util/settings/values.ts'
import { withKind } from '../../util/settings/setting-kinds.ts'

const audience = z
  .enum(['operators', 'customers'])
  .default('operators')
  .describe('customers are notified only when a failover interrupts the service and when the interruption ends')
const url = withKind('address', z.string().min(1))
const token = secret.optional().describe('sent as a bearer token; a secret reference')

const email = z.strictObject({
  type: z.literal('email'),
  server: z
    .string()
    .regex(/^[^\s:/]+(:\d+)?$/, 'write the mail server like smtp.example.com:587')
    .describe('the SMTP server, like smtp.example.com:587'),
  from: z.string().describe('sender address, like "Holdfast <holdfast@example.com>"'),
  to: z.array(z.string()).min(1),
  user: z.string().optional().describe('SMTP user name; omit it to send without authentication'),
  password: secret.optional(),
  tls: z.boolean().default(true).describe('set to false for a server without TLS, such as a local relay'),
  caFile: file.optional().describe('CA certificate for verifying the server, in PEM format'),
  audience,
})
const slack = z.strictObject({
  type: z.literal('slack'),
  url: withKind('secret', url).describe(
    'URL of the incoming webhook. It grants permission to post, so use a secret reference',
  ),
  audience,
})
const webhook = z.strictObject({
  type: z.literal('webhook'),
  url: url.describe('URL that receives each message as a JSON POST request; may be a secret reference'),
  token,
  body: z
    .record(z.string(), z.unknown())
    .superRefine((body, context) => {
      for (const [, field = ''] of JSON.stringify(body).matchAll(PLACEHOLDER))
        if (!WEBHOOK_FIELDS.includes(field))
          context.addIssue(`{{${field}}} is unknown: use ${WEBHOOK_FIELDS.join(', ')}`)
    })
    .optional()
    .describe('fields to send instead; their texts may have placeholders like {{text}}, and secret references'),
  encoding: z.enum(['json', 'form']).default('json').describe('form sends the fields as an HTML form does'),
  audience,
})
const pagerduty = z.strictObject({
  type: z.literal('pagerduty'),
  routingKey: secret.describe('the integration key of a service, Events API v2; a secret reference'),
  url: url
    .default('https://events.pagerduty.com')
    .describe('URL of the Events API; use https://events.eu.pagerduty.com for accounts in Europe'),
  audience,
})
const ntfy = z.strictObject({
  type: z.literal('ntfy'),
  url: url.describe('URL including the topic, like https://ntfy.sh/my-topic; may be a secret reference'),
  token,
  audience,
})

export const channelSchema = z.discriminatedUnion('type', [email, slack, webhook, pagerduty, ntfy])
/** One notification channel, distinguished by `type`. */
export type ChannelConfig = z.infer<typeof channelSchema>
export type EmailConfig = z.infer<typeof email>

const severity = (after: string, types: string) =>
  z
    .strictObject({
      after: duration.default(after).describe('how long an incident must last before a message is sent'),
      channels: z
        .array(name)
        .optional()
        .describe(`by default the channels of type ${types}, or all channels if none has such a type`),
    })
    .prefault({})

/** The `notifications` section. */
export const notificationsSchema = z.strictObject({
  channels: z.record(name, channelSchema).default({}),
  severities: z
    .strictObject({
      P1: severity('0s', 'pagerduty, slack, email, ntfy and webhook'),
      P2: severity('15m', 'slack, email, ntfy and webhook'),
      P3: severity('1h', 'email and webhook'),
      P4: severity('24h', 'email and webhook'),
    })
    .prefault({}),
  incidents: z
    .partialRecord(z.enum(Object.keys(INCIDENT_KINDS) as IncidentKind[]), z.enum(SEVERITIES))
    .default({})
    .describe('overrides the severity of a kind of incident, like stale: P1'),
  pageUrl: plainUrl.optional().describe('public URL of `holdfast serve`, for links in notifications'),
  contacts: z.array(z.string()).default([]).describe('emergency contacts to list in notifications'),
  heartbeat: url
    .optional()
    .describe('URL to ping every minute, so that an external monitor detects a dead worker; may be a secret reference'),
  allowPrivateAddresses: z
    .boolean()
    .default(false)
    .describe('allow receivers on loopback and private network addresses'),
})
export type NotificationsConfig = z.infer<typeof notificationsSchema>
