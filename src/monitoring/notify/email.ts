/** Sends notifications by SMTP. Messages are plain text, so their content cannot inject markup. */
import { isIP } from 'node:net'
import { hostname } from 'node:os'
import { createTransport } from 'nodemailer'
import type { EmailConfig } from '../../config/schema.ts'
import { resolveSecret } from '../../util/settings/secrets.ts'
import type { NotificationMessage } from '../../contract/notify.ts'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { formatBody, formatSubject } from './format.ts'
import { readCaFile } from '../../util/network/http.ts'

const TIMEOUT_MS = 10_000
const SUBMISSION_PORT = 587
/** The port for implicit TLS. All other ports use STARTTLS. */
const TLS_PORT = 465

/**
 * Sends a message. Returns a warning if the server rejected some of the recipients.
 *
 * @throws RECEIVER_UNREACHABLE if a retry may succeed.
 * @throws MESSAGE_REFUSED if the failure is permanent.
 */
export async function sendEmail(channel: EmailConfig, message: NotificationMessage): Promise<string | undefined> {
  const { server, user, password, tls, from, to } = channel
  const [host = '', port = SUBMISSION_PORT] = server.split(':')
  const transport = createTransport({
    host,
    port: Number(port),
    name: selectGreeting(from),
    tls: { ca: await readCaFile(channel) },
    secure: tls && Number(port) === TLS_PORT,
    requireTLS: tls,
    ignoreTLS: !tls,
    ...(user !== undefined && { auth: { user, pass: password === undefined ? '' : await resolveSecret(password) } }),
    connectionTimeout: TIMEOUT_MS,
    greetingTimeout: TIMEOUT_MS,
    socketTimeout: TIMEOUT_MS,
    disableFileAccess: true,
    disableUrlAccess: true,
  })
  try {
    const { rejected } = await transport.sendMail({
      from,
      to,
      ...getThreadHeaders(from, message),
      text: formatBody(message),
      // Suppresses automatic replies such as out-of-office notices.
      headers: { 'Auto-Submitted': 'auto-generated' },
    })
    return rejected.length === 0 ? undefined : `${server} rejected the recipients ${rejected.join(', ')}`
  } catch (error) {
    throw toSmtpError(error, channel)
  } finally {
    transport.close()
  }
}

const getDomain = (address: string): string | undefined => /@([\w.-]+)/.exec(address)?.[1]

/**
 * Returns the name for EHLO: this machine's, if it is fully qualified, or else the sender's domain. Nodemailer would
 * send `[127.0.0.1]`, which some relays refuse.
 *
 * @see https://www.rfc-editor.org/rfc/rfc5321#section-4.1.1.1
 */
function selectGreeting(from: string): string {
  const name = hostname()
  const isQualified = /^(?!localhost\.)[a-z\d-]+(\.[a-z\d-]+)+$/i.test(name) && !isIP(name)
  return isQualified ? name : (getDomain(from) ?? name)
}

/**
 * Returns the subject and threading headers of an email. Message IDs are deterministic, so that a mailbox shows a
 * retried message once. Later messages reference the first message, so that mail clients group them.
 */
function getThreadHeaders(from: string, message: NotificationMessage) {
  const domain = getDomain(from) ?? 'holdfast'
  const first = `<${message.key}@${domain}>`
  const subject = formatSubject(message)
  if (message.first) return { subject, messageId: first }
  const part = Buffer.from(message.state).toString('hex').slice(0, 40)
  return {
    subject: `Re: ${subject}`,
    messageId: `<${message.key}.${part}@${domain}>`,
    inReplyTo: first,
    references: first,
  }
}

function toSmtpError(error: unknown, { server, tls }: EmailConfig): HoldfastError {
  const { responseCode = 0, code } = error as { responseCode?: number; code?: string }
  // Nodemailer replaces the error code of Node, and Node's text advises an option of its own.
  if (/self.signed certificate|unable to (verify|get)/i.test(messageOf(error)))
    return errors.messageRefused(`Cannot send to ${server}: the authority of its certificate is not trusted`, {
      object: server,
      next: "set caFile in the channel to the authority that signed the server's certificate",
    })
  // SMTP codes from 500, authentication errors and TLS errors are permanent.
  const isFinal = responseCode >= 500 || code === 'EAUTH' || code === 'ETLS'
  const message = `${server} did not accept the email: ${messageOf(error)}`
  const next = responseCode > 0 ? explainTlsMismatch(error, tls) : undefined
  return new HoldfastError(isFinal ? 'MESSAGE_REFUSED' : 'RECEIVER_UNREACHABLE', message, {
    object: server,
    cause: error,
    next,
  })
}

/** Returns advice if the server's reply shows that it disagrees with the channel's `tls` setting. */
function explainTlsMismatch(error: unknown, tls: boolean): string | undefined {
  if (!/STARTTLS/i.test(messageOf(error))) return undefined
  return tls
    ? 'the server does not offer STARTTLS. If it is a relay on a trusted network, set tls: false in the channel'
    : 'the server requires STARTTLS: remove tls: false from the channel'
}
