/** Validates a Raft snapshot archive while it is streamed, by comparing its members with its SHA256SUMS file. */
import { createHash, type Hash } from 'node:crypto'
import { once } from 'node:events'
import { createGunzip, type Gunzip } from 'node:zlib'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { readChunks } from '../../process/watchdog.ts'
import { filterTar } from '../kit/tar-reader.ts'

export interface RaftSnapshotInfo {
  index: number
  term: number
  /** Raft cluster addresses of the nodes, separated by spaces. */
  servers: string
  'state bytes': number
  /** SHA-256 of the SHA256SUMS file. Unlike the archive bytes, it is the same for two snapshots of an unchanged server. */
  sums: string
  'meta.json': string
  'state.bin': string
  [name: string]: string | number
}

/**
 * Passes the stream through and calls `onValidated` at its end.
 *
 * @throws INTEGRITY if the snapshot is incomplete or damaged.
 */
export async function* validateSnapshotStream(
  stream: AsyncIterable<Buffer>,
  onValidated: (facts: RaftSnapshotInfo) => void,
): AsyncGenerator<Buffer> {
  const gunzip = createGunzip()
  const reading = readMembers(gunzip)
  // Prevents an unhandled rejection if the input stream fails first. The promise is awaited below.
  reading.catch(() => {})
  try {
    for await (const chunk of stream) {
      if (!gunzip.write(chunk)) await Promise.race([once(gunzip, 'drain'), reading])
      yield chunk
    }
    gunzip.end()
    onValidated(await reading)
  } finally {
    gunzip.destroy()
  }
}

/**
 * Validates a snapshot file and returns its metadata.
 *
 * @throws INTEGRITY if the snapshot is incomplete or damaged.
 */
export async function validateSnapshotFile(file: string): Promise<RaftSnapshotInfo> {
  let facts: RaftSnapshotInfo | undefined
  const passing = validateSnapshotStream(readChunks(file), (found) => {
    facts = found
  })
  for await (const chunk of passing) void chunk
  if (!facts) throw damagedSnapshotError('it ends too early')
  return facts
}

interface Member {
  hash: Hash
  bytes: number
  /** The content, kept only for the small text members. */
  text: Buffer[]
}

const TEXT_MEMBERS = ['meta.json', 'SHA256SUMS']
const MAX_TEXT_BYTES = 1024 * 1024

async function readMembers(gunzip: Gunzip): Promise<RaftSnapshotInfo> {
  const members = new Map<string, Member>()
  let current: { name: string; member: Member } | undefined
  const visitor = {
    begin({ path }: { path: string }) {
      current = { name: path, member: { hash: createHash('sha256'), bytes: 0, text: [] } }
      return 'drop' as const
    },
    content(bytes: Buffer) {
      if (!current) return
      const { name, member } = current
      member.hash.update(bytes)
      member.bytes += bytes.length
      if (!TEXT_MEMBERS.includes(name)) return
      if (member.bytes > MAX_TEXT_BYTES) throw damagedSnapshotError(`${name} is too large`)
      member.text.push(bytes)
    },
    end() {
      if (current) members.set(current.name, current.member)
      return undefined
    },
  }
  try {
    for await (const chunk of filterTar(gunzip as AsyncIterable<Buffer>, visitor)) void chunk
  } catch (error) {
    throw error instanceof HoldfastError ? error : damagedSnapshotError(messageOf(error))
  }
  return verifyChecksums(members)
}

function verifyChecksums(members: ReadonlyMap<string, Member>): RaftSnapshotInfo {
  const text = (name: string) => Buffer.concat(members.get(name)?.text ?? []).toString('utf8')
  const digests = new Map([...members].map(([name, { hash }]) => [name, hash.digest('hex')]))
  const sums = new Map(
    text('SHA256SUMS')
      .split('\n')
      .flatMap((line) => {
        const [, sum, name] = /^([0-9a-f]{64}) [ *](.+)$/.exec(line) ?? []
        return sum === undefined || name === undefined ? [] : [[name, sum] as const]
      }),
  )
  for (const name of ['meta.json', 'state.bin']) {
    if (!members.get(name)?.bytes) throw damagedSnapshotError(`there is no ${name} in it`)
    if (!sums.has(name)) throw damagedSnapshotError(`its SHA256SUMS does not list ${name}`)
  }
  for (const [name, sum] of sums) if (digests.get(name) !== sum) throw damagedSnapshotError(`the SHA-256 of ${name} is wrong`)
  const meta = parseMeta(text('meta.json'))
  const of = (name: string) => digests.get(name) ?? ''
  return {
    ...meta,
    'state bytes': members.get('state.bin')?.bytes ?? 0,
    sums: of('SHA256SUMS'),
    'meta.json': of('meta.json'),
    'state.bin': of('state.bin'),
  }
}

function parseMeta(text: string): Pick<RaftSnapshotInfo, 'index' | 'term' | 'servers'> {
  let meta: { Index?: number; Term?: number; Configuration?: { Servers?: { Address: string }[] } }
  try {
    meta = JSON.parse(text) as typeof meta
  } catch {
    throw damagedSnapshotError('its meta.json cannot be read')
  }
  if (typeof meta.Index !== 'number' || typeof meta.Term !== 'number') throw damagedSnapshotError('its meta.json has no index and term')
  const servers = (meta.Configuration?.Servers ?? []).map(({ Address }) => Address)
  return { index: meta.Index, term: meta.Term, servers: servers.sort().join(' ') }
}

const damagedSnapshotError = (why: string) => errors.integrity(`the Raft snapshot is damaged: ${why}`, { object: 'snapshot' })
