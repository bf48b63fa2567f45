import { HoldfastError } from '../../core/errors.ts'
import { run } from '../../process/run.ts'
import { toAbsoluteName, parseNameServer, normalizeDnsName } from './names.ts'
import type { DnsRecordSet } from './traffic.ts'

const ADDRESS_TYPES = ['A', 'AAAA'] as const
/** dig's exit code when no server could be reached. */
const DIG_NO_REPLY = 9

interface DigAnswer {
  owner: string
  ttl: number
  type: string
  value: string
}

/**
 * Returns the A, AAAA and CNAME record sets of a name from one server.
 * @throws TRAFFIC_UNCONFIRMED if the server does not answer or returns an error.
 */
export async function queryAddressSets(server: string, name: string, signal: AbortSignal): Promise<DnsRecordSet[]> {
  const answers = await runDig(server, name, ADDRESS_TYPES, signal)
  const own = answers.filter(({ owner, type }) => owner === normalizeDnsName(name) && ['A', 'AAAA', 'CNAME'].includes(type))
  return ['A', 'AAAA', 'CNAME'].flatMap((type) => {
    const these = own.filter((answer) => answer.type === type)
    const [first] = these
    // A CNAME appears in the answers to both the A and the AAAA query.
    return first ? [{ type, ttl: first.ttl, values: [...new Set(these.map(({ value }) => value))].sort() }] : []
  })
}

/** Returns the values of one record type for a name. */
export async function queryValues(server: string, name: string, type: string, signal: AbortSignal): Promise<string[]> {
  const answers = await runDig(server, name, [type], signal)
  return answers.filter((answer) => answer.type === type).map(({ value }) => value)
}

/**
 * Returns the record types of a name that cannot coexist with a CNAME. The list may be incomplete, because some servers give minimal
 * answers to ANY.
 */
export async function queryCnameConflicts(server: string, name: string, signal: AbortSignal): Promise<string[]> {
  const answers = await runDig(server, name, ['ANY'], signal)
  const own = answers.filter(({ owner }) => owner === normalizeDnsName(name)).map(({ type }) => type)
  return [...new Set(own)].filter((type) => !['A', 'AAAA', 'CNAME', 'RRSIG', 'NSEC', 'HINFO'].includes(type))
}

/** Queries one server with dig, which shows the TTLs and the response status that the Node.js resolver hides. */
async function runDig(server: string, name: string, types: readonly string[], signal: AbortSignal): Promise<DigAnswer[]> {
  const { host, port } = parseNameServer(server)
  const questions = types.flatMap((type) => [toAbsoluteName(name), type])
  // `-r` ignores the user's .digrc. `+norecurse` returns only the server's own data.
  const args = ['-r', `@${host}`, '-p', String(port), '+time=2', '+tries=2', '+norecurse', '+noall', '+comments', '+answer', ...questions]
  const { stdout, exitCode } = await run({ program: 'dig', args }, { signal, timeoutMs: 20_000, accept: [0, DIG_NO_REPLY] })
  const verdicts = [...stdout.matchAll(/status: ([A-Z]+)/g)].map(([, status]) => status)
  const refused = verdicts.find((verdict) => verdict !== 'NOERROR' && verdict !== 'NXDOMAIN')
  if (refused || exitCode !== 0 || verdicts.length < types.length) {
    throw new HoldfastError(
      'TRAFFIC_UNCONFIRMED',
      `the name server ${server} ${refused ? `answers ${refused}` : 'does not answer'} for ${name}`,
      {
        object: server,
        next: `dig @${host} -p ${port} ${name}`,
      },
    )
  }
  return stdout.split('\n').flatMap(parseDigLine)
}

function parseDigLine(line: string): DigAnswer[] {
  const found = /^([^;\s]\S*)\s+(\d+)\s+IN\s+([A-Z]+)\s+(.+)$/.exec(line.trim())
  const [, owner = '', ttl = '', type = '', value = ''] = found ?? []
  return found
    ? [{ owner: normalizeDnsName(owner), ttl: Number(ttl), type, value: type === 'CNAME' || type === 'NS' ? value.toLowerCase() : value }]
    : []
}
