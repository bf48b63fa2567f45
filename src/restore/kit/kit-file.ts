/** Defines the recovery kit, a JSON document in an age file with a passphrase, and encrypts and decrypts it. */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { readFile } from 'node:fs/promises'
import type { Duplex } from 'node:stream'
import { buffer, text } from 'node:stream/consumers'
import { z } from 'zod'
import { errors, messageOf } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { findProgram } from '../../util/process/command.ts'
import { requireMemory } from '../../util/process/memory.ts'
import { ensureBackupPrograms } from '../../util/programs/required-programs.ts'

const isInnerPath = (path: string) => path.split('/').every((part) => !['', '.', '..'].includes(part))

/** age's scrypt has N = 2^18 and r = 8, and so needs 256 MiB. The rest is for the program. See https://age-encryption.org/v1. */
const SCRYPT_BYTES = 272 * 2 ** 20

const KIT_FORMAT = 'holdfast/kit/v1'

const kitSchema = z.object({
  format: z.literal(KIT_FORMAT),
  createdAt: z.iso.datetime(),
  /** The absolute path that the configuration file had. */
  configFile: z.string().regex(/^\/.*[^/.]$/),
  config: z.string(),
  /**
   * `name` is relative to the new folder. `origin` is the former absolute path, or `env:NAME` for an environment
   * variable.
   */
  files: z.array(
    z.object({
      name: z.string().refine(isInnerPath, 'the path leaves the folder'),
      origin: z.string(),
      content: z.string(),
    }),
  ),
  /** Describes each secret or file that the configuration needs and the kit lacks. */
  notHeld: z.array(z.string()),
})
/** The decrypted contents of a recovery kit. */
export type RecoveryKit = z.infer<typeof kitSchema>

/** Encrypts a kit. The result is ASCII text that `age --decrypt` opens. Throws PROCESS_FAILED or MEMORY_SHORT. */
export async function encryptKit(kit: RecoveryKit, passphrase: string): Promise<string> {
  const { output, failure } = await runAge(
    '--passphrase --armor',
    JSON.stringify(kit, null, 2),
    `${passphrase}\n${passphrase}\n`,
  )
  if (failure !== undefined) throw errors.processFailed(`Cannot encrypt the kit: ${failure}`, { object: 'age' })
  return output
}

/**
 * Reads, decrypts and validates a kit.
 *
 * @throws NOT_FOUND if the file is unreadable, KEY_MISSING if the passphrase is wrong, and INTEGRITY if the file is not
 *   an intact kit.
 * @throws UPGRADE_REQUIRED if the kit has a newer format.
 */
export async function openKit(file: string, passphrase: string): Promise<RecoveryKit> {
  const describe = (reason: string) => `Cannot open the kit ${file}: ${reason}`
  const encrypted = await readFile(file).catch((cause: unknown) => {
    throw errors.notFound(describe(messageOf(cause)), {
      object: file,
      next: 'name the file that holdfast keys export wrote',
      cause,
    })
  })
  const { output, failure } = await runAge('--decrypt', encrypted, `${passphrase}\n`)
  if (failure?.includes('incorrect passphrase'))
    throw errors.keyMissing(describe('the passphrase is wrong'), {
      object: file,
      next: 'use the passphrase of holdfast keys export',
    })
  const damaged = (reason: string) =>
    errors.integrity(describe(`it is damaged, or not a kit (${reason})`), {
      object: file,
      next: 'use another copy of the kit',
    })
  if (failure !== undefined) throw damaged(failure)
  const format = /^\{\s*"format":\s*"(holdfast\/kit\/v\d+)"/.exec(output)?.[1] ?? KIT_FORMAT
  if (format !== KIT_FORMAT)
    throw errors.upgradeRequired(describe(`a newer version wrote it, in the format ${format}`), {
      object: file,
      next: 'upgrade Holdfast on this machine',
    })
  try {
    return kitSchema.parse(JSON.parse(output))
  } catch (error) {
    // The message of a JSON error quotes the decrypted text.
    throw damaged(
      error instanceof z.ZodError
        ? error.issues.map(({ path, message }) => `${path.join('.')}: ${message}`).join('; ')
        : 'no JSON',
    )
  }
}

/**
 * Runs age, which reads passphrases only from a terminal. `script` from util-linux provides the terminal, and `typed`
 * is its input. The data and the error messages use other descriptors, so no plaintext is stored and the terminal's
 * echo is discarded.
 */
async function runAge(
  options: string,
  input: string | Buffer,
  typed: string,
): Promise<{ output: string; failure?: string }> {
  await requireMemory(SCRYPT_BYTES, 'derive the key from the passphrase')
  await ensureBackupPrograms()
  const [script, age = 'age'] = ['script', 'age'].map((program) => findProgram({ program }))
  if (!script)
    throw errors.toolMissing('Cannot pass the passphrase to age: the program script is missing', {
      object: 'script',
      next: 'install the package bsdutils (Debian, Ubuntu) or util-linux-script (Fedora)',
    })
  const child = spawn(script, ['-qec', `exec ${quoteShellArg(age)} ${options} <&3 >&4 2>&5`, '/dev/null'], {
    stdio: ['pipe', 'ignore', 'ignore', 'pipe', 'pipe', 'pipe'],
    env: { ...process.env, SHELL: '/bin/sh' },
  })
  const [terminal, , , data, stdout, stderr] = child.stdio as unknown as [Duplex, null, null, Duplex, Duplex, Duplex]
  // If age refuses its input, it exits without reading the rest.
  terminal.on('error', () => {}).write(typed)
  data.on('error', () => {}).end(input)
  const [output, errorOutput, [code]] = await Promise.all([buffer(stdout), text(stderr), once(child, 'exit')])
  for (const stream of [terminal, data]) stream.destroy()
  return code === 0
    ? { output: output.toString() }
    : { output: '', failure: /error: (.*)/.exec(errorOutput)?.[1] ?? `age exited with ${code}` }
}
