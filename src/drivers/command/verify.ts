/**
 * Verifies restored data of a `command` source with the recorded counts, the `verify` command and the user-defined
 * checks.
 */
import { messageOf } from '../../core/errors.ts'
import type { Inventory, Manifest, VerificationCheck } from '../../core/records/schemas.ts'
import type { UserDefinedCheck } from '../../driver-kit/job.ts'
import { equalCheck, rethrowWorkerError } from '../../driver-kit/checks.ts'
import {
  ANY_EXIT_CODE,
  type CommandJob,
  type CommandVariables,
  parseCounts,
  parseTapOutput,
  runCommand,
} from './runner.ts'

const SUCCESS = 'exits with 0'
const MISSING = 'not reported'

/**
 * Runs the verification commands on a scratch store or the live store. Recorded counts are compared only for a scratch
 * store, because the counts of a live store keep changing.
 */
export async function verifyStore(
  job: CommandJob & { manifest: Manifest },
  variables: CommandVariables,
  userChecks: readonly UserDefinedCheck[] = [],
): Promise<VerificationCheck[]> {
  const { commands } = job.config
  const { inventory = {} } = job.manifest
  const verified = await runCheckCommand(job, 'verify-command', 'verify', commands.verify, variables)
  const checks = [...parseTapOutput(verified.stdout), verified.check]
  for (const { name, run } of userChecks) {
    const { check } = await runCheckCommand(job, 'user-check', name, run as string[], variables)
    checks.push({ ...check, object: name })
  }
  if (variables.target === 'source' || !inventory['counts'] || !commands.counts) return checks

  const { stdout, check } = await runCheckCommand(job, 'counts-command', 'counts', commands.counts, variables)
  return [...(check.ok ? compareCounts(inventory, parseCounts(stdout)) : [check]), ...checks]
}

/**
 * Runs a command, and returns its output and a check that passes on exit code 0. Throws if cancelled, or if the program
 * is missing.
 */
async function runCheckCommand(
  job: CommandJob,
  id: string,
  name: string,
  argv: readonly string[],
  variables: CommandVariables,
) {
  job.signal.throwIfAborted()
  job.onProgress({ phase: 'verify' })
  try {
    const { exitCode, stdout, stderr } = await runCommand(job, argv, variables, ANY_EXIT_CODE)
    const reason = stderr.trim().slice(-500)
    return {
      stdout,
      check: equalCheck(
        id,
        name,
        SUCCESS,
        exitCode === 0 ? SUCCESS : `exited with ${exitCode}${reason && `: ${reason}`}`,
      ),
    }
  } catch (error) {
    rethrowWorkerError(error, job.signal)
    return { stdout: '', check: equalCheck(id, name, SUCCESS, messageOf(error)) }
  }
}

function compareCounts(inventory: Inventory, found: Record<string, string>): VerificationCheck[] {
  return Object.keys({ ...inventory['counts'], ...found }).map((name) => {
    const from = inventory['counts']?.[name]?.toString() ?? MISSING
    const to = inventory['counts until']?.[name]?.toString()
    const actual = found[name] ?? MISSING
    if (to === undefined) return { ...equalCheck('count', `count ${name}`, from, actual), object: name }
    const isBetween =
      Number(actual) >= Math.min(Number(from), Number(to)) && Number(actual) <= Math.max(Number(from), Number(to))
    return {
      id: 'count',
      object: name,
      name: `count ${name}`,
      ok: actual === from || actual === to || isBetween,
      expected: `${from} to ${to}`,
      actual,
    }
  })
}
