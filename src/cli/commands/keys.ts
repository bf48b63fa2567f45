/** Implements `keys`, which manages encryption and signing keys. */
import { resolve } from 'node:path'
import { loadConfig } from '../../config/load.ts'
import type { DecryptionCheck, WorkflowResult } from '../../contract/results.ts'
import { abbreviateRecipient } from '../../core/format.ts'
import { errors } from '../../core/errors.ts'
import { writeNewFile } from '../../util/filesystem/new-file.ts'
import { generateSigningKey } from '../../repository/catalog/signing.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import { type CommandContext, DETACH_OPTION, RETRIEVE_OPTION } from '../context.ts'
import { PASSPHRASE_OPTION, runKitExport } from '../recovery-kit.ts'
import { inheritOwner } from '../../util/filesystem/ownership.ts'

/** Registers `keys export`, `keys check`, `keys rotate` and `keys generate`. */
export function addKeyCommands(program: CliCommand): void {
  const keys = program
    .command('keys')
    .description('export a recovery kit, check and rotate encryption keys, generate signing keys')
  keys
    .command('export [file]')
    .description('write a recovery kit: the keys and the configuration, with a passphrase')
    .option(...PASSPHRASE_OPTION)
    .handle(runKitExport)
  keys
    .command('check [source]')
    .description('check that the recovery points can still be decrypted')
    .startsWorkflow('checkKeys', ({ sources }) => sources.flatMap(formatKeyCheckResult))
  keys
    .command('rotate [source]')
    .description('make existing recovery points readable for the configured recipients')
    .option('--dry-run', 'show how many recovery points would change', false)
    .option(...RETRIEVE_OPTION)
    .option(...DETACH_OPTION)
    .startsWorkflow('rotateKeys', (result, { dryRun }) => formatRotationResult(result, dryRun))
  keys
    .command('generate <file>')
    .description('create a signing key, and print how to configure it')
    .requiredOption('--id <name>', 'unique name of the key, such as key-2027-06')
    .handle(writeSigningKey)
}

/**
 * Matches a valid ID for a new signing key. An ID must be safe in YAML, in signed records and in
 * `--public-key id=base64`. Existing IDs are not restricted.
 */
const KEY_ID = /^[A-Za-z][A-Za-z0-9._-]{0,62}$/

async function writeSigningKey(
  context: CommandContext,
  { file: path, id }: { file: string; id: string },
): Promise<void> {
  if (!KEY_ID.test(id))
    throw errors.inputInvalid(
      `${JSON.stringify(id)} is not a valid key ID: use a letter, then up to 62 letters, digits, ".", "_" and "-"`,
      { object: '--id', next: 'choose one like key-2027-06' },
    )
  const { signing } = await loadConfig(context.options.config)
  if (Object.hasOwn(signing.publicKeys, id))
    throw errors.inputInvalid(
      `Cannot reuse the ID "${id}": signing.publicKeys has a key of that name, and the records that it signed would no longer be trusted`,
      { object: id, next: `choose an ID other than ${Object.keys(signing.publicKeys).join(', ')}` },
    )
  const file = resolve(path)
  const { privateKeyPem, publicKey } = generateSigningKey()
  await writeNewFile(file, privateKeyPem, 0o600)
  await inheritOwner(file)
  context.output.result({ file, keyId: id, publicKey }, [
    `wrote ${file}, readable by you only`,
    `First add the public key on every machine, and keep the old ones: signing.publicKeys.${id}: ${JSON.stringify(publicKey)}`,
    `Then use the new key on the workers: signing.keyId: ${id}, signing.privateKeyFile: ${file}`,
  ])
}

function formatRotationResult({ sources }: WorkflowResult<'rotateKeys'>, dryRun: boolean): string[] {
  return sources.flatMap(({ source, recipients, points, rotated, formerRecipients }) => [
    `${source}: ${rotated} of ${points} recovery points ${dryRun ? 'would be made' : 'made'} readable for ${recipients.map(abbreviateRecipient).join(', ')}`,
    ...Object.entries(formerRecipients).map(
      ([recipient, count]) =>
        `  ${abbreviateRecipient(recipient)} is no longer a recipient, but can still read ${count} of them until they are deleted`,
    ),
  ])
}

function formatKeyCheckResult({
  source,
  replicas = [],
  ...own
}: WorkflowResult<'checkKeys'>['sources'][number]): string[] {
  return [
    `${source}: ${formatOldestPoint(own)}`,
    ...replicas.map(({ repository, ...replica }) => `${source} in ${repository}: ${formatOldestPoint(replica)}`),
  ]
}

function formatOldestPoint({ point, part, extent, archived }: DecryptionCheck): string {
  const skippedNote =
    archived === undefined ? '' : `; ${archived} recovery points in an archive storage class were not checked`
  if (point === undefined) return `no ${archived === undefined ? '' : 'readable '}encrypted data to check${skippedNote}`
  return `${point} can be decrypted (${part}, ${extent === 'whole' ? 'read completely' : 'only its beginning was read'})${skippedNote}`
}
