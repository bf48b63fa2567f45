/** Validates a Raft snapshot archive while it is streamed, by comparing its members with its SHA256SUMS file. */
import { createHash } from 'node:crypto'
import { once } from 'node:events'
import { pipeline } from 'node:stream'
import { createGunzip } from 'node:zlib'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { readChunks } from '../../util/concurrency/watchdog.ts'
import { readTar } from '../../driver-kit/tar-reader.ts'

/**
 * The manifest's inventory entry for a snapshot. `meta.json` and `state.bin` hold the SHA-256 of the archive files with
 * those names.
 */
export type RaftSnapshotInfo = {
  index: number
  term: number
  /** Raft cluster addresses of the nodes, separated by spaces. */
  servers: string
  'state bytes': number
  /**
   * SHA-256 of the SHA256SUMS file. Unlike the archive bytes, it is the same for two snapshots of an unchanged server.
   */
  sums: string
  'meta.json': string
  'state.bin': string
}

/**
 * Validates a snapshot archive while passing its bytes through unchanged. Calls `onValidated` with the snapshot's
 * metadata at the end.
 *
 * @throws INTEGRITY if the snapshot is incomplete or damaged.
 */
export async function* validateSnapshotStream(
  stream: AsyncIterable<Buffer>,
  onValidated: (info: RaftSnapshotInfo) => void,
): AsyncGenerator<Buffer> {
  const gunzip = createGunzip()
  const reading = validateMembers(gunzip)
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
  const gunzip = createGunzip()
  // A read error destroys `gunzip`, so `validateMembers` reports it.
  pipeline(readChunks(file), gunzip, () => {})
  return validateMembers(gunzip)
}

const TEXT_MEMBERS = ['meta.json', 'SHA256SUMS']
const MAX_TEXT_BYTES = 1024 * 1024

/** Reads a tar archive and returns the size and SHA-256 of each file, plus the text of `meta.json` and `SHA256SUMS`. */
async function readMembers(tar: AsyncIterable<Buffer>) {
  const members = new Map<string, { size: number; sha256: string; text: string }>()
  let hash = createHash('sha256')
  let chunks: Buffer[] = []
  for await (const { kind, member, bytes } of readTar(tar)) {
    if (kind === 'data') hash.update(bytes)
    if (kind === 'data' && TEXT_MEMBERS.includes(member.path)) {
      if (member.size > MAX_TEXT_BYTES) throw damagedSnapshotError(`${member.path} is too large`)
      chunks.push(bytes)
    }
    if (kind !== 'end') continue
    members.set(member.path, {
      size: member.size,
      sha256: hash.digest('hex'),
      text: Buffer.concat(chunks).toString('utf8'),
    })
    hash = createHash('sha256')
    chunks = []
  }
  return members
}

async function validateMembers(tar: AsyncIterable<Buffer>): Promise<RaftSnapshotInfo> {
  const members = await readMembers(tar).catch((error: unknown) => {
    throw error instanceof HoldfastError ? error : damagedSnapshotError(messageOf(error))
  })
  const { text = '', sha256: sums = '' } = members.get('SHA256SUMS') ?? {}
  const listed = new Map(
    Array.from(text.matchAll(/^([0-9a-f]{64}) [ *](.+)$/gm), ([, sha256, name = '']) => [name, sha256]),
  )
  const requireMember = (name: string) => {
    const member = members.get(name)
    if (!member?.size) throw damagedSnapshotError(`${name} is missing or empty`)
    if (!listed.has(name)) throw damagedSnapshotError(`its SHA256SUMS does not list ${name}`)
    return member
  }
  const meta = requireMember('meta.json')
  const state = requireMember('state.bin')
  for (const [name, sha256] of listed)
    if (members.get(name)?.sha256 !== sha256) throw damagedSnapshotError(`the SHA-256 of ${name} is wrong`)
  return {
    ...parseMeta(meta.text),
    'state bytes': state.size,
    sums,
    'meta.json': meta.sha256,
    'state.bin': state.sha256,
  }
}

function parseMeta(text: string): Pick<RaftSnapshotInfo, 'index' | 'term' | 'servers'> {
  let meta: { Index?: number; Term?: number; Configuration?: { Servers?: { Address: string }[] } }
  try {
    meta = JSON.parse(text) as typeof meta
  } catch {
    throw damagedSnapshotError('its meta.json cannot be read')
  }
  if (typeof meta.Index !== 'number' || typeof meta.Term !== 'number')
    throw damagedSnapshotError('its meta.json has no index and term')
  const servers = (meta.Configuration?.Servers ?? []).map(({ Address }) => Address)
  return { index: meta.Index, term: meta.Term, servers: servers.sort().join(' ') }
}

const damagedSnapshotError = (reason: string) =>
  errors.integrity(`the Raft snapshot is damaged: ${reason}`, { object: 'snapshot' })
