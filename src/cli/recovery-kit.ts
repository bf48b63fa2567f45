/** Asks for the passphrase of a recovery kit, and prints the result of its export. */
import { readFile } from 'node:fs/promises'
import { basename } from 'node:path'
import { EXIT, errors, messageOf } from '../core/errors.ts'
import { exportKit } from '../restore/kit/export.ts'
import type { RecoveryKit } from '../restore/kit/kit-file.ts'
import { formatWarnings } from '../results/format-result.ts'
import { prompt } from './confirm.ts'
import { type CommandContext, withServices } from './context.ts'

/** The `--passphrase-file` option. */
export const PASSPHRASE_OPTION = [
  '--passphrase-file <file>',
  'file with the passphrase (default: HOLDFAST_KIT_PASSPHRASE, or ask)',
] as const
const MIN_PASSPHRASE_LENGTH = 12

/**
 * Reads the passphrase from `file`, the environment or the terminal. A new passphrase must be long enough, and must be
 * typed twice.
 *
 * @throws INPUT_INVALID if the passphrase is missing or unusable.
 */
export async function readPassphrase(file: string | undefined, { isNew = false } = {}): Promise<string> {
  const next = 'type it in a terminal, pass --passphrase-file, or set HOLDFAST_KIT_PASSPHRASE'
  const refuse = (reason: string) =>
    errors.inputInvalid(`Cannot use the passphrase: ${reason}`, { object: 'passphrase', next })
  let passphrase = process.env['HOLDFAST_KIT_PASSPHRASE']
  // Child processes must not inherit it.
  delete process.env['HOLDFAST_KIT_PASSPHRASE']
  if (file !== undefined)
    passphrase = (
      await readFile(file, 'utf8').catch((error: unknown) => Promise.reject(refuse(messageOf(error))))
    ).replace(/\r?\n$/, '')
  else if (passphrase === undefined && process.stdin.isTTY) {
    passphrase = await prompt('Passphrase of the kit: ', { isHidden: true })
    if (isNew && passphrase && passphrase !== (await prompt('Repeat it: ', { isHidden: true })))
      throw refuse('the two entries differ')
  }
  if (!passphrase) throw refuse('none was given')
  // A terminal interprets control characters, and limits the length of a line.
  if (!/^\P{Cc}{1,1000}$/u.test(passphrase)) throw refuse('it must be one line of at most 1,000 printable characters')
  if (isNew && passphrase.length < MIN_PASSPHRASE_LENGTH)
    throw refuse(`it has fewer than ${MIN_PASSPHRASE_LENGTH} characters`)
  return passphrase
}

/** Runs `keys export`, and returns its exit code. */
export async function runKitExport(
  context: CommandContext,
  options: { file?: string; passphraseFile?: string },
): Promise<number> {
  const askPassphrase = () => readPassphrase(options.passphraseFile, { isNew: true })
  const request = { configFile: context.options.config, file: options.file, askPassphrase }
  const { file, kit, warnings } = await withServices(context, (services, config) =>
    exportKit(services, config, request),
  )
  const held = [kit.configFile, ...kit.files.map(({ origin }) => origin)]
  context.output.result({ file, held, notHeld: kit.notHeld, warnings }, [
    `Wrote ${file}, and opened it again with the passphrase. It holds:`,
    ...held.map((origin) => `  ${origin}`),
    ...formatNotHeld(kit),
    ...formatWarnings(warnings),
    'The kit has no backups. Keep it and its passphrase away from this machine, and away from the repository.',
    `To recover on a new machine: holdfast recover ${basename(file)}`,
  ])
  return warnings.length > 0 ? EXIT.degraded : EXIT.ok
}

/** Formats the list of what a kit lacks. Empty if it lacks nothing. */
export const formatNotHeld = ({ notHeld }: RecoveryKit): string[] =>
  notHeld.length > 0 ? ['The kit does NOT hold:', ...notHeld.map((item) => `  ${item}`)] : []
