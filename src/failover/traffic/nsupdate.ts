import { HoldfastError } from '../../core/errors.ts'
import { run } from '../../process/run.ts'
import { toAbsoluteName, parseNameServer } from './names.ts'
import type { DnsRecordSet, DnsRecordState } from './traffic.ts'

export interface UpdateServer {
  server: string
  zone: string
  key: { name: string; algorithm: string; secret: string }
}

const ADDRESS_RECORD_TYPES = ['A', 'AAAA', 'CNAME']

/** Atomically replaces the record sets if they still equal `from`. Returns `lost` and changes nothing if they differ. */
export async function compareAndSetRecords(
  target: UpdateServer,
  from: DnsRecordState,
  to: DnsRecordSet[],
  signal: AbortSignal,
): Promise<'applied' | 'lost'> {
  const name = toAbsoluteName(from.record)
  return runNsupdate(target, from.record, signal, [
    ...ADDRESS_RECORD_TYPES.flatMap((type) => prerequisites(name, type, from.sets)),
    ...from.sets.map(({ type }) => `update delete ${name} ${type}`),
    ...to.flatMap(({ type, ttl, values }) => values.map((value) => `update add ${name} ${ttl ?? 0} ${type} ${value}`)),
  ])
}

/** Throws if the server rejects updates with this key. Sends an update that has only a prerequisite and changes nothing. */
export async function testUpdateKey(target: UpdateServer, signal: AbortSignal): Promise<void> {
  await runNsupdate(target, target.zone, signal, [`prereq yxdomain ${toAbsoluteName(target.zone)}`])
}

// The server compares all `yxrrset` values of a type as one set, so the prerequisite holds only for exactly these values.
function prerequisites(name: string, type: string, sets: DnsRecordSet[]): string[] {
  const set = sets.find((one) => one.type === type)
  return set ? set.values.map((value) => `prereq yxrrset ${name} ${type} ${value}`) : [`prereq nxrrset ${name} ${type}`]
}

async function runNsupdate(target: UpdateServer, record: string, signal: AbortSignal, lines: string[]): Promise<'applied' | 'lost'> {
  const { host, port } = parseNameServer(target.server)
  const { name, algorithm, secret } = validateKey(target.key)
  // Pass the key on stdin, because other users could read arguments and key files.
  const key = `key ${algorithm}:${toAbsoluteName(name)} ${secret}`
  const change = [`server ${host} ${port}`, `zone ${toAbsoluteName(target.zone)}`, ...lines]
  for (const line of change)
    if (/[\n\r;"]/.test(line)) throw new HoldfastError('CONFIG_INVALID', `Cannot use "${line}" in a DNS update`, { object: record })
  // `-v` uses TCP, so that a lost packet does not cause a second update.
  const { exitCode, stderr } = await run(
    { program: 'nsupdate', args: ['-v', '-t', '10'], stdin: [key, ...change, 'send', 'quit', ''].join('\n') },
    { signal, timeoutMs: 30_000, accept: [0, 1, 2] },
  )
  if (exitCode === 0) return 'applied'
  const message = stderr.replaceAll(secret, '***').trim().split('\n').slice(-3).join('; ')
  if (/[NY]XRRSET|[NY]XDOMAIN/.test(message)) return 'lost'
  throw translateNsupdateError(message, target, record)
}

/** Rejects a malformed key before nsupdate sees it, because nsupdate would print the secret in its error message. */
function validateKey(key: UpdateServer['key']): UpdateServer['key'] {
  const problem = (what: string) => new HoldfastError('CONFIG_INVALID', `the DNS update key ${what}`, { object: 'traffic.key' })
  if (!/^[\w.-]+$/.test(key.name)) throw problem(`"${key.name}" has an invalid name`)
  if (!/^hmac-[a-z0-9-]+$/.test(key.algorithm)) throw problem(`${key.name} has the unknown algorithm "${key.algorithm}"; use hmac-sha256`)
  const secret = key.secret.trim()
  if (!/^[A-Za-z0-9+/]+={0,2}$/.test(secret) || secret.length % 4 !== 0)
    throw problem(`${key.name} is not base64; copy the secret as tsig-keygen printed it`)
  return { ...key, secret }
}

function translateNsupdateError(message: string, { server, zone, key }: UpdateServer, record: string): HoldfastError {
  const at = `the name server ${server}`
  if (/BADTIME/.test(message))
    return new HoldfastError(
      'TRAFFIC_DENIED',
      `${at} rejects the update, because its clock differs from that of this machine (${message})`,
      {
        object: record,
        next: 'correct both clocks',
      },
    )
  if (/BADKEY|BADSIG|BADTRUNC|TSIG error/.test(message)) {
    return new HoldfastError('TRAFFIC_DENIED', `${at} does not know the key ${key.name}, or has a different secret for it (${message})`, {
      object: record,
      next: `compare name, algorithm and secret of the key ${key.name} with those on ${server}`,
    })
  }
  if (/REFUSED/.test(message))
    return new HoldfastError('TRAFFIC_DENIED', `${at} does not let the key ${key.name} change ${record} (${message})`, {
      object: record,
      next: `allow it on the name server, with allow-update or update-policy of the zone ${zone}`,
    })
  if (/NOTAUTH/.test(message))
    return new HoldfastError('CONFIG_INVALID', `${at} is not the primary of the zone ${zone} (${message})`, {
      object: record,
      next: `set server to the primary name server of ${zone}`,
    })
  if (/NOTZONE/.test(message))
    return new HoldfastError('CONFIG_INVALID', `${record} is not in the zone ${zone} (${message})`, { object: record })
  return new HoldfastError('TRAFFIC_UNCONFIRMED', `${at} did not answer the update of ${record}: ${message}`, {
    object: record,
    next: `check that ${server} runs, and can be reached by TCP`,
  })
}
