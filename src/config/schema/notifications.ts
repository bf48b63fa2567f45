/** Schema of `notifications`: channels, and the delay and routing of each severity. */
import { z } from 'zod'
import { INCIDENT_KINDS, type IncidentKind, SEVERITIES } from '../../contract/notify.ts'
import { duration, name, secret } from './values.ts'

const audience = z
  .enum(['operators', 'customers'])
  .default('operators')
  .describe('customers are told only that a failover interrupts the service, and that it is over')
const url = z.string().min(1)
const token = secret.optional().describe('sent as a bearer token; a secret reference')

const email = z.strictObject({
  type: z.literal('email'),
  server: z
    .string()
    .regex(/^[^\s:/]+(:\d+)?$/, 'a mail server is named like smtp.example.com:587')
    .describe('the SMTP server, like smtp.example.com:587'),
  from: z.string().describe('like "Holdfast <holdfast@example.com>"'),
  to: z.array(z.string()).min(1),
  user: z.string().optional().describe('to sign in with; without it, nobody signs in'),
  password: secret.optional(),
  tls: z.boolean().default(true).describe('false for a server without TLS, like one on the same machine'),
  audience,
})
const slack = z.strictObject({
  type: z.literal('slack'),
  url: url.describe('the incoming webhook; who knows it can post there, so use a secret reference'),
  audience,
})
const webhook = z.strictObject({
  type: z.literal('webhook'),
  url: url.describe('receives each message as JSON by POST; may be a secret reference'),
  token,
  audience,
})
const pagerduty = z.strictObject({
  type: z.literal('pagerduty'),
  routingKey: secret.describe('the integration key of a service, Events API v2; a secret reference'),
  url: url.default('https://events.pagerduty.com').describe('https://events.eu.pagerduty.com for accounts in Europe'),
  audience,
})
const ntfy = z.strictObject({
  type: z.literal('ntfy'),
  url: url.describe('with the topic, like https://ntfy.sh/my-topic; may be a secret reference'),
  token,
  audience,
})

export const channelSchema = z.discriminatedUnion('type', [email, slack, webhook, pagerduty, ntfy])
/** One notification channel, distinguished by `type`. */
export type ChannelConfig = z.infer<typeof channelSchema>
export type EmailConfig = z.infer<typeof email>

const severity = (after: string, usual: string) =>
  z
    .strictObject({
      after: duration.default(after).describe('how long an incident must last before a message is sent'),
      channels: z.array(name).optional().describe(`by default those of the types ${usual}; every channel where there is none of these`),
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
    .describe('another severity for a kind of incident, like stale: P1'),
  pageUrl: z.url().optional().describe('where `holdfast serve` is reached; messages link to it'),
  contacts: z.array(z.string()).default([]).describe('emergency contacts, each as it is shown in messages'),
  heartbeat: url.optional().describe('called every minute, so that a service elsewhere notices a dead worker; may be a secret reference'),
  privateAddresses: z.boolean().default(false).describe('true where receivers are on this machine or in a private network'),
})
export type NotificationsConfig = z.infer<typeof notificationsSchema>
