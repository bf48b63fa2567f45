/** Checks the signing keys, encryption keys and secret references of the configuration. */
import { stat } from 'node:fs/promises'
import { derivePublicKey } from '../../repository/catalog/signing.ts'
import { listRecipients, readKeyFile } from '../../config/keys.ts'
import type { Config } from '../../config/schema.ts'
import { isLiteralSecret, isVerbatimKey, resolveSecret } from '../../config/secrets.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { parseConnection } from '../../postgres/client.ts'
import { checkAgeKeys } from '../../repository/stream/check-keys.ts'
import { run } from '../../process/run.ts'
import { listUpcomingClockChanges } from '../../temporal/daylight-saving.ts'
import type { DoctorRecorder } from './checks.ts'

export async function checkConfig(config: Config, findings: DoctorRecorder): Promise<void> {
  const { sources, repositories, failoverGroups, encryption, signing } = config
  const count = (what: object, name: string) => `${Object.keys(what).length} ${name}`
  const shape = [count(sources, 'sources'), count(repositories, 'repositories'), count(failoverGroups, 'failover groups')]
  findings.well('holdfast.yaml', 'shape', shape.join(', '))
  for (const { schedule, said } of listUpcomingClockChanges(config, Date.now())) findings.well(schedule, 'clock change', said)
  await findings.guard('signing', 'private key', () => checkSigningKey(signing, findings))
  await findings.guard('encryption', 'recipients', async () => {
    const recipients = listRecipients(encryption)
    await checkAgeKeys(recipients)
    findings.well('encryption', 'recipients', `a test message could be encrypted for all ${recipients.length}`)
  })
  await findings.guard('encryption', 'identity', () => checkIdentity(encryption, findings))
}

async function checkSigningKey({ keyId, privateKeyFile, publicKeys }: Config['signing'], findings: DoctorRecorder): Promise<void> {
  if (!privateKeyFile) return findings.well('signing', 'private key', 'none on this machine: it can read backups, and not create any')
  const isMatch = derivePublicKey(await readKeyFile('signing key', privateKeyFile), { keyId, file: privateKeyFile }) === publicKeys[keyId]
  const detail = isMatch
    ? `${privateKeyFile} is the key "${keyId}"`
    : `${privateKeyFile} is not the private key of "${keyId}" in signing.publicKeys`
  findings.say(isMatch, 'signing', 'private key', detail, 'correct keyId, or give the new key an id and a public key of its own')
  await checkFileMode(privateKeyFile, 'signing', findings)
}

async function checkIdentity(encryption: Config['encryption'], findings: DoctorRecorder): Promise<void> {
  const { identityFile } = encryption
  if (!identityFile) return findings.well('encryption', 'identity', 'none on this machine: a worker that verifies or restores needs one')
  await readKeyFile('identity', identityFile)
  const identityRecipients = (await run({ program: 'age-keygen', args: ['-y', identityFile] })).stdout.split('\n').filter(Boolean)
  const canDecrypt = identityRecipients.some((recipient) => listRecipients(encryption).includes(recipient))
  if (canDecrypt) await checkAgeKeys(listRecipients(encryption), identityFile)
  const detail = canDecrypt
    ? `${identityFile} can decrypt new backups`
    : `${identityFile} cannot decrypt new backups: its public key is not in encryption.recipients`
  findings.say(
    canDecrypt,
    'encryption',
    'identity',
    detail,
    `add its public key to encryption.recipients: age-keygen -y ${quoteShellArg(identityFile)}`,
  )
  await checkFileMode(identityFile, 'encryption', findings)
}

async function checkFileMode(file: string, object: string, findings: DoctorRecorder): Promise<void> {
  const { mode } = await stat(file)
  const isPrivate = (mode & 0o007) === 0
  findings.say(
    isPrivate,
    object,
    'file mode',
    isPrivate ? `${file} cannot be read by other users` : `every user can read ${file}`,
    `chmod 600 ${file}`,
  )
}

/** Fields in which a literal value is a plaintext secret. */
const SECRET_FIELDS = [
  ...['secret', 'secretAccessKey', 'password', 'replicationPassword', 'apiKey'],
  ...['token', 'restoredToken', 'unsealKeys', 'nkeySeed', 'credentials', 'routingKey'],
]
/** Fields whose value may embed a password. */
const ADDRESS_FIELDS = ['connection', 'url']

export async function checkSecrets(config: Config, findings: DoctorRecorder): Promise<void> {
  for (const { path, field, value } of iterateStrings(config)) {
    if (!isLiteralSecret(value))
      await findings.guard(path, 'reference', async () =>
        findings.well(path, 'reference', `${await resolveAndDescribe(value)} has a value`),
      )
    else if (SECRET_FIELDS.includes(field) || (ADDRESS_FIELDS.includes(field) && hasPassword(value))) {
      findings.ill(
        path,
        'literal',
        'the configuration contains a secret, and everybody who can read it can see it',
        'move it to a file or an environment variable, and write ${file:/path} or ${env:NAME}',
      )
    }
  }
}

/** Checks that the secret references in a value resolve, and returns the references without their values. */
async function resolveAndDescribe(reference: string): Promise<string> {
  await resolveSecret(reference)
  return [...reference.matchAll(/\$\{[^}]*\}/g)].map(([found]) => found).join(', ')
}

function hasPassword(address: string): boolean {
  try {
    if (/^(?!postgres)[a-z]+:/.test(address)) return new URL(address).password !== ''
    return parseConnection(address)['password'] !== undefined
  } catch {
    return false
  }
}

function* iterateStrings(value: unknown, path: string[] = []): Generator<{ path: string; field: string; value: string }> {
  // For a list element, `field` is the name of the list.
  if (typeof value === 'string') yield { path: path.join('.'), field: path.findLast((key) => !/^\d+$/.test(key)) ?? '', value }
  else if (typeof value === 'object' && value !== null) {
    for (const [key, inner] of Object.entries(value)) if (!isVerbatimKey(key)) yield* iterateStrings(inner, [...path, key])
  }
}
