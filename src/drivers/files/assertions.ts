import { lstat, realpath } from 'node:fs/promises'
import { join, resolve, sep } from 'node:path'
import { messageOf } from '../../core/errors.ts'
import type { VerificationCheck } from '../../core/records.ts'
import { run } from '../../process/run.ts'
import type { UserDefinedCheck } from '../driver.ts'
import { ifMissing } from '../../storage/missing.ts'

const USER_CHECK_TIMEOUT_MS = 300_000

/** Runs the user-defined checks on a restored tree. A command that cannot be started counts as a failed check. */
export async function runUserChecks(
  tree: string,
  assertions: readonly UserDefinedCheck[],
  signal: AbortSignal,
): Promise<VerificationCheck[]> {
  const results: VerificationCheck[] = []
  for (const { name, path, exists, run: program } of assertions) {
    signal.throwIfAborted()
    results.push(
      Array.isArray(program)
        ? await checkCommandSucceeds(name, tree, program.map(String), signal)
        : await checkPathExists(name, tree, String(path), exists === true),
    )
  }
  return results
}

async function checkPathExists(name: string, tree: string, path: string, shouldExist: boolean): Promise<VerificationCheck> {
  const describe = (isPresent: boolean) => `${path} is ${isPresent ? '' : 'not '}there`
  const expected = describe(shouldExist)
  const full = resolve(tree, path.replace(/^\/+/, ''))
  if (full !== tree && !full.startsWith(tree + sep)) return { name, ok: false, expected, actual: `${path} is outside the restored folder` }
  const isPresent = await lstat(full).then(() => true, ifMissing(false))
  return { name, ok: isPresent === shouldExist, expected, actual: describe(isPresent) }
}

async function checkCommandSucceeds(
  name: string,
  tree: string,
  [program = '', ...args]: string[],
  signal: AbortSignal,
): Promise<VerificationCheck> {
  const expected = 'exits with 0'
  try {
    await run({ program, args, cwd: await realpath(join(tree)) }, { signal, timeoutMs: USER_CHECK_TIMEOUT_MS, maxOutputBytes: 64 * 1024 })
    return { name, ok: true, expected, actual: expected }
  } catch (error) {
    if (signal.aborted) throw error
    return { name, ok: false, expected, actual: messageOf(error) }
  }
}
