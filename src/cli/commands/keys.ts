/** Implements the commands for encryption and signing keys: `rotate-keys`, `check-keys` and `new-signing-key`. */
import { resolve } from 'node:path'
import type { Command } from 'commander'
import { generateSigningKey } from '../../repository/catalog/signing.ts'
import { loadConfig } from '../../config/load.ts'
import type { DecryptionCheck, WorkflowResult } from '../../contract/results.ts'
import { abbreviateRecipient } from '../../core/age-recipients.ts'
import { errors } from '../../core/errors.ts'
import { type CommandContext, DETACH_OPTION, RETRIEVE_OPTION } from '../context.ts'
import { writeNewFile } from '../init/create-installation.ts'
import type { ActionWrapper } from '../build-program.ts'
import { runWorkflow } from '../follow.ts'

/** Registers the commands for encryption and signing keys. */
export function addKeyCommands(program: Command, action: ActionWrapper): void {
  program
    .command('rotate-keys [source]')
    .description('make existing recovery points readable for the configured recipients')
    .option('--dry-run', 'show how many are not readable for them, and change nothing', false)
    .option(...RETRIEVE_OPTION)
    .option(...DETACH_OPTION)
    .action(action(runRotateKeys))
  program
    .command('new-signing-key <file>')
    .description('create a new signing key, and print how to configure it')
    .requiredOption('--id <name>', 'name the key, like key-2027; use no name twice')
    .action(action(newSigningKey))
  program
    .command('check-keys [source]')
    .description('check that the oldest recovery points can still be decrypted')
    .action(
      action(async (context, source: string | undefined) => {
        const { result } = await runWorkflow(context, 'checkKeys', { source })
        context.output.result(result, result?.sources.flatMap(formatKeyCheckResult) ?? [])
      }),
    )
}

/**
 * Valid IDs for new keys. An ID must be safe in YAML, in signed records and before the `=` of `--public-key`. Existing IDs are not
 * restricted.
 */
const KEY_ID = /^[A-Za-z][A-Za-z0-9._-]{0,62}$/

async function newSigningKey(context: CommandContext, path: string, { id }: { id: string }): Promise<void> {
  if (!KEY_ID.test(id))
    throw errors.inputInvalid(
      `${JSON.stringify(id)} cannot be the id of a key: use a letter, then up to 62 letters, digits, ".", "_" and "-"`,
      { object: '--id', next: 'choose one like key-2027' },
    )
  const { signing } = await loadConfig(context.options.config)
  if (Object.hasOwn(signing.publicKeys, id))
    throw errors.inputInvalid(
      `Cannot reuse the id "${id}": signing.publicKeys has a key of that name, and what it signed would no longer be trusted`,
      { object: id, next: 'choose another id: --id key-2027' },
    )
  const file = resolve(path)
  const { privateKeyPem, publicKey } = generateSigningKey()
  await writeNewFile(file, privateKeyPem, 0o600)
  context.output.result({ file, keyId: id, publicKey }, [
    `wrote ${file}, readable by you only`,
    `First add the public key on every machine, and keep the old ones: signing.publicKeys.${id}: ${JSON.stringify(publicKey)}`,
    `Then use the new key on the workers: signing.keyId: ${id}, signing.privateKeyFile: ${file}`,
  ])
}

async function runRotateKeys(
  context: CommandContext,
  source: string | undefined,
  { dryRun, retrieve, detach }: { dryRun: boolean; retrieve: boolean; detach: boolean },
): Promise<void> {
  const { workflowId, result } = await runWorkflow(context, 'rotateKeys', { source, dryRun, ...(retrieve && { retrieve }) }, { detach })
  context.output.result(result ?? { workflowId }, result ? formatRotationResult(result, dryRun) : [workflowId])
}

function formatRotationResult({ sources }: WorkflowResult<'rotateKeys'>, dryRun: boolean): string[] {
  return sources.flatMap(({ source, recipients, points, rotated, former }) => [
    `${source}: ${rotated} of ${points} recovery points ${dryRun ? 'would be made' : 'made'} readable for ${recipients.map(abbreviateRecipient).join(', ')}`,
    ...Object.entries(former).map(
      ([one, count]) =>
        `  ${abbreviateRecipient(one)} is no longer a recipient, but can still read ${count} of them until they are deleted`,
    ),
  ])
}

function formatKeyCheckResult({ source, replicas = [], ...own }: WorkflowResult<'checkKeys'>['sources'][number]): string[] {
  return [
    `${source}: ${formatOldestPoint(own)}`,
    ...replicas.map(({ repository, ...replica }) => `${source} in ${repository}: ${formatOldestPoint(replica)}`),
  ]
}

function formatOldestPoint({ point, part, extent, archived }: DecryptionCheck): string {
  const skippedNote = archived === undefined ? '' : `; ${archived} recovery points in an archive storage class were not checked`
  if (point === undefined) return `no ${archived === undefined ? '' : 'readable '}recovery point is encrypted${skippedNote}`
  return `${point} can be decrypted (${part}, ${extent === 'whole' ? 'read completely' : 'only its beginning was read'})${skippedNote}`
}
