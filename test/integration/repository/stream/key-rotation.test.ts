/** Tests that age reads the headers that Holdfast builds, and that Holdfast reads the headers of age. */
import { randomBytes } from 'node:crypto'
import { mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import {
  buildAgeHeader,
  decodeRecipient,
  findHeaderLength,
  readAgeHeader,
  readAgeIdentities,
  unwrapFileKey,
} from '../../../../src/repository/stream/key-rotation.ts'
import { run } from '../../../../src/util/process/run.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'
import { type Identity, makeIdentity } from '../../../support/age.ts'

const BODY = randomBytes(200_000)
let dir: string
let old: Identity
let next: Identity
let safe: Identity
let stored: Buffer

beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-age-'))
  const named = (name: string) => makeIdentity(dir, name)
  ;[old, next, safe] = [await named('old'), await named('next'), await named('safe')]
  stored = await encrypted(BODY, [old])
})
afterAll(() => rm(dir, { recursive: true, force: true }))

async function encrypted(body: Buffer, identities: Identity[]): Promise<Buffer> {
  const [plain, file] = [join(dir, 'plain'), join(dir, 'encrypted')]
  await writeFile(plain, body)
  await run({
    program: 'age',
    args: ['-e', '-o', file, ...identities.flatMap(({ recipient }) => ['-r', recipient]), plain],
  })
  return readFile(file)
}

async function openedBy(identity: Identity, file: Buffer): Promise<Buffer> {
  const [input, output] = [join(dir, 'input'), join(dir, 'output')]
  await writeFile(input, file)
  await run({ program: 'age', args: ['-d', '-i', identity.file, '-o', output, input] })
  return readFile(output)
}

const headerOf = (file: Buffer) => file.subarray(0, findHeaderLength(file))
const keyOf = async (file: Buffer, identity: Identity) =>
  unwrapFileKey(headerOf(file), await readAgeIdentities(identity.file), 'it')
/** Replaces the header with one for `recipients`. The payload is unchanged. */
async function rewrapped(file: Buffer, by: Identity, recipients: string[]): Promise<Buffer> {
  const fileKey = await keyOf(file, by)
  if (!fileKey) throw new Error('not opened')
  return Buffer.concat([buildAgeHeader(fileKey, recipients), file.subarray(findHeaderLength(file))])
}

describe('a rewrapped age header', () => {
  it('lets age decrypt for each new recipient, but not for the previous one', async () => {
    const file = await rewrapped(stored, old, [next.recipient, safe.recipient])
    expect((await openedBy(next, file)).equals(BODY)).toBe(true)
    expect((await openedBy(safe, file)).equals(BODY)).toBe(true)
    await expect(openedBy(old, file)).rejects.toThrow('no identity matched')
  })

  it('can be rewrapped again', async () => {
    const second = await rewrapped(await rewrapped(stored, old, [next.recipient]), next, [safe.recipient])
    expect((await openedBy(safe, second)).equals(BODY)).toBe(true)
  })

  it('differs each time, even for the same file key and recipient', async () => {
    const fileKey = (await keyOf(stored, old)) as Buffer
    expect(buildAgeHeader(fileKey, [next.recipient]).equals(buildAgeHeader(fileKey, [next.recipient]))).toBe(false)
  })
})

describe('the file key in a header from age', () => {
  it('is unwrapped by any recipient, also from a file with several identities, but not by other keys', async () => {
    const forTwo = await encrypted(BODY, [old, next])
    const both = join(dir, 'both')
    await writeFile(both, `# two\n${await readFile(safe.file, 'utf8')}\n${await readFile(next.file, 'utf8')}`)
    const key = await keyOf(forTwo, old)
    expect(key).toHaveLength(16)
    expect(await keyOf(forTwo, { ...next, file: both })).toEqual(key)
    expect(await keyOf(forTwo, safe)).toBeUndefined()
  })

  it('is not returned if the header was tampered with', async () => {
    const forTwo = headerOf(await encrypted(BODY, [old, next]))
    // Alter the other recipient's stanza. Ours still unwraps, so only the header MAC detects the change.
    const lines = forTwo.toString('latin1').split('\n')
    lines[4] = `${lines[4]?.startsWith('A') ? 'B' : 'A'}${lines[4]?.slice(1)}`
    const identities = await readAgeIdentities(old.file)
    expect(() => unwrapFileKey(Buffer.from(lines.join('\n'), 'latin1'), identities, 'data/database')).toThrow(
      expect.objectContaining({ code: 'INTEGRITY', object: 'data/database' }),
    )
  })
})

describe('readAgeHeader', () => {
  it('returns only the header, even if the object arrives in small chunks', async () => {
    const store = createMemoryStore()
    await store.put('a', stored, { ifAbsent: true })
    const pieces = Array.from({ length: 100 }, (_, n) => stored.subarray(n * 7, n * 7 + 7))
    expect((await readAgeHeader(store, 'a')).equals(headerOf(stored))).toBe(true)
    expect(
      (await readAgeHeader({ ...store, get: async () => Readable.from(pieces) }, 'a')).equals(headerOf(stored)),
    ).toBe(true)
  })

  it.each([
    ['is no age file', () => BODY],
    ['ends within its header', () => stored.subarray(0, 100)],
    ['is empty', () => Buffer.alloc(0)],
  ])('fails with INTEGRITY for an object that %s', async (_, body) => {
    const store = createMemoryStore()
    await store.put('a', body(), { ifAbsent: true })
    await expect(readAgeHeader(store, 'a')).rejects.toMatchObject({ code: 'INTEGRITY', object: 'a' })
  })
})

describe('an unsupported age key', () => {
  it('is rejected as a recipient, and the error names it', () => {
    const plugin = 'age1yubikey1qgfypfzs6ml3vl7yc7vj2txanf4yhy3ydqkexgx5kphnvhs7zuxnjzftlnk'
    expect(() => decodeRecipient(plugin)).toThrow(expect.objectContaining({ code: 'CONFIG_INVALID', object: plugin }))
    expect(() => decodeRecipient(`${old.recipient.slice(0, -1)}${old.recipient.endsWith('q') ? 'p' : 'q'}`)).toThrow(
      'only be made readable for X25519 keys',
    )
  })

  it('is skipped in an identity file, and if no other key exists the error names the file but not the key', async () => {
    const file = join(dir, 'plugin')
    await writeFile(file, 'AGE-PLUGIN-YUBIKEY-1QGPZZZZ\n')
    const error: unknown = await readAgeIdentities(file).catch((caught: unknown) => caught)
    expect(error).toMatchObject({ code: 'KEY_MISSING', object: file })
    expect(String(error)).not.toContain('QGPZZZZ')
    await writeFile(file, `AGE-PLUGIN-YUBIKEY-1QGPZZZZ\n${await readFile(old.file, 'utf8')}`)
    expect(await readAgeIdentities(file)).toHaveLength(1)
  })
})
