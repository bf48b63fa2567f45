/** Tests post-quantum keys with the real age 1.3. */
import { realpathSync } from 'node:fs'
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { delimiter, dirname, join } from 'node:path'
import { buffer } from 'node:stream/consumers'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { findProgram, lookUpProgram } from '../../../../scripts/toolbox/find.ts'
import { decodeRecipient } from '../../../../src/repository/stream/key-rotation.ts'
import { createArtifactSink, checkAgeKeys } from '../../../../src/repository/stream/artifact-sink.ts'
import { createArtifactSource } from '../../../../src/repository/stream/artifact-source.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'
import { type Identity, makeIdentity } from '../../../support/age.ts'

describe.skipIf(!lookUpProgram('age-1.3'))('post-quantum keys', () => {
  const path = process.env.PATH
  let dir: string
  let own: Identity
  let safe: Identity
  beforeAll(async () => {
    process.env.PATH = [dirname(realpathSync(findProgram('age-1.3'))), path].join(delimiter)
    dir = await mkdtemp(join(tmpdir(), 'holdfast-pq-'))
    own = await makeIdentity(dir, 'own.txt', ['-pq'])
    safe = await makeIdentity(dir, 'safe.txt', ['-pq'])
  })
  afterAll(async () => {
    process.env.PATH = path
    await rm(dir, { recursive: true, force: true })
  })

  it('encrypt and decrypt an artifact', async () => {
    const recipients = [own.recipient, safe.recipient]
    await checkAgeKeys(recipients, own.file)
    const store = createMemoryStore()
    const sink = createArtifactSink({ store, prefix: 'holdfast/v1/orders/', attempt: 1, recipients })
    const artifact = await sink.storeBytes({ part: 'one', role: 'one', required: true, bytes: Buffer.from('a secret') })
    for (const { file } of [own, safe])
      expect(String(await buffer(await createArtifactSource({ store, identityFile: file }).read(artifact)))).toBe(
        'a secret',
      )
  })

  it('cannot be mixed with classic keys or added to older backups, and are abbreviated in errors', async () => {
    const classic = await makeIdentity(dir, 'classic.txt')
    const mixed = await checkAgeKeys([own.recipient, classic.recipient]).catch(String)
    expect(mixed).toMatch(/age1pq1.*…/)
    expect(() => decodeRecipient(own.recipient)).toThrow(/only be made readable for X25519 keys/)
    expect(mixed).not.toContain(own.recipient)
    expect(() => decodeRecipient(own.recipient)).not.toThrow(own.recipient)
  })
})
