/**
 * Crash scenarios for key rotation and the key check. After a rotation, the new key must decrypt every recovery point,
 * and each recovery point must have exactly one rotation record for that key.
 */
import { readFile } from 'node:fs/promises'
import { listOwnEncryptedArtifacts } from '../../../../src/repository/catalog/annotations.ts'
import type { KeyCheck, RotationReport } from '../../../../src/contract/results.ts'
import { messageOf } from '../../../../src/core/errors.ts'
import { checkDecryptable } from '../../../../src/repository/stream/artifact-source.ts'
import { type Identity, makeIdentity } from '../../age.ts'
import { uniqueId, type Scenario } from '../scenario.ts'
import { commonProblems, listPointIds, workflowStarter, type SourceUnderTest, takeBackup } from './common.ts'
import { workflowResult } from './restores.ts'

export interface KeyRing {
  /** The directory for newly generated age private keys. */
  dir: string
  /** Appends an age private key (identity) to the key file that the workers decrypt with. */
  addIdentity(identity: string): Promise<void>
}

export const rotation = (subject: SourceUnderTest, { dir, addIdentity }: KeyRing): Scenario => ({
  name: 'rotateKeys',
  lane: subject.lane,
  async prepare() {
    const { lane, source } = subject
    while ((await listPointIds(subject)).length < 2) await takeBackup(subject)
    const ids = await listPointIds(subject)
    const next = await makeIdentity(dir, uniqueId('identity'))
    await addIdentity(await readFile(next.file, 'utf8'))
    await lane.reconfigure((settings) => {
      settings['encryption'].recipients = [next.recipient]
    })
    return {
      start: workflowStarter(lane, 'rotateKeys', { source }),
      async compare(crashed) {
        const report = workflowResult<{ sources: RotationReport[] }>(crashed)?.sources[0]
        const reportProblems =
          report?.points === ids.length ? [] : [`the run reports ${report?.points} points instead of ${ids.length}`]
        const undecryptable = await Promise.all(ids.map((id) => decryptionProblems(subject, id, next)))
        return [...reportProblems, ...undecryptable.flat(), ...(await commonProblems(subject, crashed))]
      },
    }
  },
})

async function decryptionProblems(
  { lane: { services }, source }: SourceUnderTest,
  id: string,
  { file, recipient }: Identity,
): Promise<string[]> {
  const [store, catalog] = [await services.store('hot'), await services.catalog('hot')]
  const rotations = (await catalog.listKeyRotations(source, id)).filter(({ recipients }) =>
    recipients.includes(recipient),
  )
  const counted = rotations.length === 1 ? [] : [`${id} has ${rotations.length} rotation records for the new recipient`]
  const { manifest } = await catalog.readManifest(source, id)
  const opened = listOwnEncryptedArtifacts(manifest).map((artifact) =>
    checkDecryptable(artifact, { store, identityFile: file, findHeaders: catalog.headers() }).then(
      () => [],
      (error: unknown) => [`${artifact.key} cannot be decrypted: ${messageOf(error)}`],
    ),
  )
  return [...counted, ...(await Promise.all(opened)).flat()]
}

export const keyCheck = (subject: SourceUnderTest): Scenario => ({
  name: 'checkKeys',
  lane: subject.lane,
  async prepare() {
    const { lane, source } = subject
    if ((await listPointIds(subject)).length === 0) await takeBackup(subject)
    const [oldest] = await listPointIds(subject)
    return {
      start: workflowStarter(lane, 'checkKeys', { source }),
      async compare(crashed) {
        const opened = workflowResult<{ sources: KeyCheck[] }>(crashed)?.sources[0]?.point
        return [
          ...(opened === oldest ? [] : [`the run checked ${opened} instead of ${oldest}`]),
          ...(await commonProblems(subject, crashed)),
        ]
      },
    }
  },
})
