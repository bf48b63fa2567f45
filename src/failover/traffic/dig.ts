import { HoldfastError } from '../../core/errors.ts'
import { run } from '../../process/run.ts'
import { absolute, parseServer, plainName } from './names.ts'
import type { RecordSet } from './traffic.ts'

const ADDRESS_TYPES = ['A', 'AAAA'] as const
/** dig's exit code when no server could be reached. */
const NO_REPLY = 9

interface Answer {
  owner: string
  ttl: number
  type: string
  value: string
}

/**
 * Returns the A, AAAA and CNAME record sets of a name from one server.
 * @throws TRAFFIC_UNCONFIRMED if the server does not answer or returns an error.
 */
export async function addressSets(server: string, name: string, signal: AbortSignal): Promise<RecordSet[]> {
  const answers = await ask(server, name, ADDRESS_TYPES, signal)
  const own = answers.filter(({ owner, type }) => owner === plainName(name) && ['A', 'AAAA', 'CNAME'].includes(type))
  return ['A', 'AAAA', 'CNAME'].flatMap((type) => {
    const these = own.filter((answer) => answer.type === type)
    const [first] = these
    // A CNAME appears in the answers to both the A and the AAAA query.
    return first ? [{ type, ttl: first.ttl, values: [...new Set(these.map(({ value }) => value))].sort() }] : []
  })
}

/** Returns the values of one record type for a name. */
export async function values(server: string, name: string, type: string, signal: AbortSignal): Promise<string[]> {
  const answers = await ask(server, name, [type], signal)
  return answers.filter((answer) => answer.type === type).map(({ value }) => value)
}

/**
 * Returns the record types of a name that cannot coexist with a CNAME. The list may be incomplete, because some servers give minimal
 * answers to ANY.
 */
export async function typesBesideCname(server: string, name: string, signal: AbortSignal): Promise<string[]> {
  const answers = await ask(server, name, ['ANY'], signal)
  const own = answers.filter(({ owner }) => owner === plainName(name)).map(({ type }) => type)
  return [...new Set(own)].filter((type) => !['A', 'AAAA', 'CNAME', 'RRSIG', 'NSEC', 'HINFO'].includes(type))
}

/** Queries one server with dig, which shows the TTLs and the response status that the Node.js resolver hides. */
async function ask(server: string, name: string, types: readonly string[], signal: AbortSignal): Promise<Answer[]> {
  const { host, port } = parseServer(server)
  const questions = types.flatMap((type) => [absolute(name), type])
  // `-r` ignores the user's .digrc. `+norecurse` returns only the server's own data.
  const args = ['-r', `@${host}`, '-p', String(port), '+time=2', '+tries=2', '+norecurse', '+noall', '+comments', '+answer', ...questions]
  const { stdout, exitCode } = await run({ program: 'dig', args }, { signal, timeoutMs: 20_000, accept: [0, NO_REPLY] })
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
  return stdout.split('\n').flatMap(parseLine)
}

function parseLine(line: string): Answer[] {
  const found = /^([^;\s]\S*)\s+(\d+)\s+IN\s+([A-Z]+)\s+(.+)$/.exec(line.trim())
  const [, owner = '', ttl = '', type = '', value = ''] = found ?? []
  return found
    ? [{ owner: plainName(owner), ttl: Number(ttl), type, value: type === 'CNAME' || type === 'NS' ? value.toLowerCase() : value }]
    : []
}
