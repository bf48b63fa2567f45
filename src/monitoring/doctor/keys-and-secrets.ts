/** Checks the signing keys, encryption keys and secret references of the configuration. */
import { stat } from 'node:fs/promises'
import { derivePublicKey } from '../../repository/catalog/signing.ts'
import { listRecipients, readKeyFile } from '../../repository/key-files.ts'
import { type Config, configSchema, sourceSchema } from '../../config/schema.ts'
import { isLiteralSecret, resolveSecret } from '../../util/settings/secrets.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { parseConnection, parseKeywordValues } from '../../postgres/connection/conninfo.ts'
import { checkAgeKeys } from '../../repository/stream/artifact-sink.ts'
import { run } from '../../util/process/run.ts'
import { listUpcomingClockChanges } from '../../temporal/schedules.ts'
import type { DoctorRecorder } from './report.ts'
import { isVerbatim, listSettings, type Setting } from '../../util/settings/setting-kinds.ts'

/** Checks that the signing key and the encryption keys are usable and private. */
export async function checkConfig(config: Config, recorder: DoctorRecorder): Promise<void> {
  const { sources, repositories, failoverGroups, encryption, signing } = config
  const count = (section: object, name: string) => `${name}: ${Object.keys(section).length}`
  const shape = [
    count(sources, 'sources'),
    count(repositories, 'repositories'),
    count(failoverGroups, 'failover groups'),
  ]
  recorder.pass('holdfast.yaml', 'structure', shape.join(', '))
  for (const { schedule, description } of listUpcomingClockChanges(config, Date.now()))
    recorder.pass(schedule, 'clock change', description)
  await recorder.guard('signing', 'private key', () => checkSigningKey(signing, recorder))
  await recorder.guard('encryption', 'recipients', async () => {
    const recipients = listRecipients(encryption)
    await checkAgeKeys(recipients)
    recorder.pass('encryption', 'recipients', 'a test message was encrypted for every recipient')
  })
  await recorder.guard('encryption', 'identity', () => checkIdentity(encryption, recorder))
}

async function checkSigningKey(
  { keyId, privateKeyFile, publicKeys }: Config['signing'],
  recorder: DoctorRecorder,
): Promise<void> {
  if (!privateKeyFile)
    return recorder.pass('signing', 'private key', 'none on this machine: it can read backups, but cannot create them')
  const isMatch =
    derivePublicKey(await readKeyFile('signing key', privateKeyFile), { keyId, file: privateKeyFile }) ===
    publicKeys[keyId]
  const detail = isMatch
    ? `${privateKeyFile} is the key "${keyId}"`
    : `${privateKeyFile} is not the private key of "${keyId}" in signing.publicKeys`
  const next = 'correct keyId, or add the new key to signing.publicKeys under a new ID'
  recorder.record('signing', 'private key', { ok: isMatch, detail, next })
  await checkFileMode(privateKeyFile, 'signing', recorder)
}

async function checkIdentity(encryption: Config['encryption'], recorder: DoctorRecorder): Promise<void> {
  const { identityFile } = encryption
  if (!identityFile)
    return recorder.pass('encryption', 'identity', 'none on this machine: a worker that verifies or restores needs one')
  await readKeyFile('identity', identityFile)
  const identityRecipients = (await run({ program: 'age-keygen', args: ['-y', identityFile] })).stdout
    .split('\n')
    .filter(Boolean)
  const canDecrypt = identityRecipients.some((recipient) => listRecipients(encryption).includes(recipient))
  if (canDecrypt) await checkAgeKeys(listRecipients(encryption), identityFile)
  const detail = canDecrypt
    ? `${identityFile} can decrypt new backups`
    : `${identityFile} cannot decrypt new backups: its public key is not in encryption.recipients`
  const next = `add its public key to encryption.recipients: age-keygen -y ${quoteShellArg(identityFile)}`
  recorder.record('encryption', 'identity', { ok: canDecrypt, detail, next })
  await checkFileMode(identityFile, 'encryption', recorder)
}

async function checkFileMode(file: string, object: string, recorder: DoctorRecorder): Promise<void> {
  const { mode } = await stat(file)
  if ((mode & 0o007) === 0) recorder.pass(object, 'file mode', `${file} cannot be read by other users`)
  else recorder.fail(object, 'file mode', `every user can read ${file}`, `chmod 600 ${file}`)
}

/**
 * Checks that every secret reference resolves, and that no secret is written in plain text. Never reports the value of
 * a secret.
 */
export async function checkSecrets(config: Config, recorder: DoctorRecorder): Promise<void> {
  for (const setting of listSettings(configSchema, config)) {
    const { at, kind, value } = setting
    if (isVerbatim(kind)) continue
    const path = at.join('.')
    if (!isLiteralSecret(value)) {
      await recorder.guard(path, 'reference', async () => {
        await resolveSecret(value)
        recorder.pass(path, 'reference', `${value.match(/\$\{[^}]*\}/g)?.join(', ')} has a value`)
      })
    } else if (
      kind === 'secret' ||
      ((kind === 'address' || kind === 'credential') && hasInlineSecret(config, setting))
    ) {
      const next = 'move it to a file or an environment variable, and write ${file:/path} or ${env:NAME}'
      recorder.fail(
        path,
        'literal',
        'the configuration contains a secret, and everybody who can read it can see it',
        next,
      )
    }
  }
}

/** True if a URL, a connection string or a list of `name=value` pairs includes a secret. */
function hasInlineSecret({ sources }: Config, { at: [section, name = ''], value }: Setting): boolean {
  try {
    if (/^(?!postgres)[a-z]+:/.test(value)) return new URL(value).password !== ''
    const params = value.startsWith('postgres') ? parseConnection(value) : parseKeywordValues(value)

    // The pairs of a restore login are settings of the source's driver, such as `apiKey`.
    const driver = section === 'sources' ? sources[name]?.driver : undefined
    return (
      'password' in params || listSettings(sourceSchema, { ...params, driver }).some(({ kind }) => kind === 'secret')
    )
  } catch {
    return false
  }
}
