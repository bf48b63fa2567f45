import type { RepositoryCheckResult } from './engine.ts'
import type { PgbackrestClient } from './pgbackrest-call.ts'

/** Runs `pgbackrest verify`. The command exits with 0 even if it finds damage, so the result is parsed from its output. */
export async function verifyRepository(
  { call }: PgbackrestClient,
  { signal, labels }: { signal: AbortSignal; labels?: readonly string[] },
): Promise<RepositoryCheckResult> {
  const { stdout, stderr } = await call('verify', ['--output=text', '--verbose'], { signal })
  return parseVerify(stdout, stderr, labels)
}

const VERIFY_PROBLEM = /status: (error|invalid)|(missing|checksum invalid|size invalid|other): [1-9]|ERROR/

/**
 * Extracts the problems from the output of `pgbackrest verify`. With `labels`, ignores problems of other backups, and reports each listed
 * backup that the output does not call valid.
 */
export function parseVerify(stdout: string, stderr: string, labels?: readonly string[]): RepositoryCheckResult {
  const lines = tagLinesByBackup(stdout)
  const bad = lines.filter(({ text }) => VERIFY_PROBLEM.test(text))
  const ofOthers = bad.filter(({ backup }) => labels && backup !== undefined && !labels.includes(backup))
  const valid = lines.flatMap(({ backup, text }) => (backup !== undefined && /, status: valid\b/.test(text) ? [backup] : []))
  // The overall status is also `error` if only an unrelated backup is damaged.
  const counted = bad.filter((line) => !ofOthers.includes(line) && !(ofOthers.length > 0 && line.text === 'status: error'))
  const problems = [
    ...counted.map(({ text }) => text),
    ...stderr.split('\n').filter((line) => VERIFY_PROBLEM.test(line)),
    ...(labels ?? [])
      .filter((label) => !valid.includes(label) && !counted.some(({ backup }) => backup === label))
      .map((label) => `backup: ${label} is not valid`),
  ]
  const whole = lines.some(({ text }) => text === 'status: ok') || ofOthers.length > 0
  return { ok: problems.length === 0 && whole, problems }
}

/** Tags each line with the backup that it describes. Lines about the archive or the whole stanza have no tag. */
function tagLinesByBackup(stdout: string): { text: string; backup?: string }[] {
  let backup: string | undefined
  return stdout.split('\n').map((line) => {
    const text = line.trim()
    const begins = /^(?:stanza|status|archiveId|backup): ?([^,\s]*)/.exec(text)
    if (begins) backup = text.startsWith('backup:') ? begins[1] : undefined
    return { text, ...(backup !== undefined && { backup }) }
  })
}
