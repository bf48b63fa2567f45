/** Verifies restored data of a `command` source with the recorded counts, the `verify` command and the user-defined checks. */
import { messageOf } from '../../core/errors.ts'
import type { VerificationCheck, Manifest } from '../../core/records.ts'
import type { UserDefinedCheck } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import { type CommandRunner, type CommandStep, type CommandVariables, parseCounts, parseTapOutput } from './runner.ts'

export interface CommandVerifyOptions {
  depth: 'restore' | 'full'
  checks: readonly UserDefinedCheck[]
}

export async function verify(
  runner: CommandRunner,
  context: DriverContext,
  manifest: Manifest,
  location: CommandVariables,
  options: CommandVerifyOptions,
): Promise<VerificationCheck[]> {
  const { signal } = context
  const variables: CommandVariables = { ...location, point: manifest.id, depth: options.depth }
  /** Returns the output and exit status of a command. Failures are returned as results, and only a cancellation throws. */
  const runStep = async (step: CommandStep | readonly string[]) => {
    signal.throwIfAborted()
    context.onProgress({ phase: 'verify' })
    try {
      const result = await runner.call(step, variables, { signal, accept: Array.from({ length: 256 }, (_, code) => code) })
      const stderr = result?.stderr.trim().slice(-500)
      return {
        text: result?.stdout ?? '',
        ended: result?.exitCode === 0 ? EXIT_SUCCESS_TEXT : `exited with ${result?.exitCode}${stderr ? `: ${stderr}` : ''}`,
      }
    } catch (error) {
      if (signal.aborted) throw error
      return { text: '', ended: messageOf(error) }
    }
  }
  const verifyResult = await runStep('verify')
  const userChecks: VerificationCheck[] = []
  for (const { name, run } of options.checks)
    userChecks.push(checkExitStatus(name, (await runStep(Array.isArray(run) ? run.map(String) : [])).ended))
  // The counts of a live store keep changing, so they are not compared.
  const counts = location.target === 'live' ? [] : await checkCounts(runner, manifest, runStep)
  return [...counts, ...parseTapOutput(verifyResult.text), checkExitStatus('verify', verifyResult.ended), ...userChecks]
}

const EXIT_SUCCESS_TEXT = 'exits with 0'
const checkExitStatus = (name: string, actual: string): VerificationCheck => ({
  name,
  ok: actual === EXIT_SUCCESS_TEXT,
  expected: EXIT_SUCCESS_TEXT,
  actual,
})

async function checkCounts(
  runner: CommandRunner,
  manifest: Manifest,
  runStep: (step: CommandStep) => Promise<{ text: string; ended: string }>,
): Promise<VerificationCheck[]> {
  const recorded = manifest.inventory?.['counts']
  if (!recorded || !runner.config.commands.counts) return []
  const { text, ended } = await runStep('counts')
  if (ended !== EXIT_SUCCESS_TEXT) return [checkExitStatus('counts', ended)]
  const found = parseCounts(text)
  const until = manifest.inventory?.['counts until'] ?? {}
  const names = [...new Set([...Object.keys(recorded), ...Object.keys(found)])]
  return names.map((name) => compareCount(`count ${name}`, recorded[name]?.toString(), until[name]?.toString(), found[name]))
}

function compareCount(name: string, from: string | undefined, to: string | undefined, actual: string | undefined): VerificationCheck {
  const expected = from === undefined ? 'nothing of that name' : to === undefined ? from : `${from} to ${to}`
  const ok = actual !== undefined && from !== undefined && (actual === from || actual === to || isInRange(actual, from, to ?? from))
  return { name, ok, expected, actual: actual ?? 'nothing of that name' }
}

function isInRange(actual: string, from: string, to: string): boolean {
  const [value, one, other] = [actual, from, to].map(Number)
  if (value === undefined || one === undefined || other === undefined || from === to) return false
  return value >= Math.min(one, other) && value <= Math.max(one, other)
}
