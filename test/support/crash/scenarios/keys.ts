/**
 * Crash scenarios for key rotation and the key check. After a rotation, the new key must decrypt every recovery point, and each recovery
 * point must have exactly one rotation record for that key.
 */
import { readFile } from 'node:fs/promises'
import { listOwnEncryptedArtifacts } from '../../../../src/repository/catalog/annotations.ts'
import type { KeyCheck, RotationReport } from '../../../../src/contract/results.ts'
import { messageOf } from '../../../../src/core/errors.ts'
import { checkDecryptable } from '../../../../src/repository/stream/artifact-source.ts'
import { type Identity, makeIdentity } from '../../age.ts'
import { freshId, type Scenario } from '../scenario.ts'
import { commonProblems, idsOf, starting, type Subject, takePoint } from './points.ts'
import { reportOf } from './restores.ts'

export interface KeyRing {
  /** The directory for newly generated age private keys. */
  dir: string
  /** Appends an age private key (identity) to the key file that the workers decrypt with. */
  know(identity: string): Promise<void>
}

export const rotation = (subject: Subject, { dir, know }: KeyRing): Scenario => ({
  name: 'rotateKeys',
  lane: subject.lane,
  async prepare() {
    const { lane, source } = subject
    while ((await idsOf(subject)).length < 2) await takePoint(subject)
    const ids = await idsOf(subject)
    const next = await makeIdentity(dir, freshId('identity'))
    await know(await readFile(next.file, 'utf8'))
    await lane.reconfigure((settings) => {
      settings['encryption'].recipients = [next.recipient]
    })
    return {
      start: starting(lane, 'rotateKeys', { source }),
      async compare(crashed) {
        const report = reportOf<{ sources: RotationReport[] }>(crashed)?.sources[0]
        const told = report?.points === ids.length ? [] : [`the run reports ${report?.points} points instead of ${ids.length}`]
        const closed = await Promise.all(ids.map((id) => decryptionProblems(subject, id, next)))
        return [...told, ...closed.flat(), ...(await commonProblems(subject, crashed))]
      },
    }
  },
})

async function decryptionProblems({ lane: { services }, source }: Subject, id: string, { file, recipient }: Identity): Promise<string[]> {
  const [store, catalog] = [await services.store('hot'), await services.catalog('hot')]
  const notes = (await catalog.listKeyRotations(source, id)).filter(({ recipients }) => recipients.includes(recipient))
  const counted = notes.length === 1 ? [] : [`${id} has ${notes.length} rotation records for the new recipient`]
  const { manifest } = await catalog.readManifest(source, id)
  const opened = listOwnEncryptedArtifacts(manifest).map((artifact) =>
    checkDecryptable(artifact, { store, identityFile: file, headersOf: catalog.headers() }).then(
      () => [],
      (error: unknown) => [`${artifact.key} cannot be decrypted: ${messageOf(error)}`],
    ),
  )
  return [...counted, ...(await Promise.all(opened)).flat()]
}

export const keyCheck = (subject: Subject): Scenario => ({
  name: 'checkKeys',
  lane: subject.lane,
  async prepare() {
    const { lane, source } = subject
    if ((await idsOf(subject)).length === 0) await takePoint(subject)
    const [oldest] = await idsOf(subject)
    return {
      start: starting(lane, 'checkKeys', { source }),
      async compare(crashed) {
        const opened = reportOf<{ sources: KeyCheck[] }>(crashed)?.sources[0]?.point
        return [
          ...(opened === oldest ? [] : [`the run checked ${opened} instead of ${oldest}`]),
          ...(await commonProblems(subject, crashed)),
        ]
      },
    }
  },
})
