import type { VerificationCheck } from '../../core/records.ts'

/** Parses `name value` lines, where the value is the last word. Ignores other lines and `#` comments. */
export function parseCounts(text: string): Record<string, string> {
  const found = text.split('\n').flatMap((line) => {
    const [, name, value] = /^\s*(\S.*?)\s+(\S+)\s*$/.exec(line) ?? []
    return name !== undefined && value !== undefined && !name.startsWith('#') ? [[name, value] as const] : []
  })
  return Object.fromEntries(found)
}

/** Parses the `version name value` and `bytes number` lines of the `check` command. */
export function parseCheckOutput(text: string): { versions: Record<string, string>; bytes: number | undefined } {
  const lines = text.split('\n')
  const versions = lines.flatMap((line) => {
    const [, name, value] = /^version (\S+) (.+)$/.exec(line.trim()) ?? []
    return name !== undefined && value !== undefined ? [[name, value] as const] : []
  })
  const bytes = lines.map((line) => /^bytes (\d+)$/.exec(line.trim())?.[1]).find((found) => found !== undefined)
  return { versions: Object.fromEntries(versions), bytes: bytes === undefined ? undefined : Number(bytes) }
}

/**
 * Parses Test Anything Protocol lines: `ok 1 - name`, `not ok name: why` and `1..3`. Adds a failed check if the number of results differs
 * from the plan.
 */
export function parseTapOutput(text: string): VerificationCheck[] {
  const assertions: VerificationCheck[] = []
  let planned: number | undefined
  for (const line of text.split('\n')) {
    const plan = /^1\.\.(\d+)\s*$/.exec(line)?.[1]
    if (plan !== undefined) planned = Number(plan)
    const [, not, words] = /^(not )?ok\b(?:\s+\d+\b)?\s*(?:-\s*)?(.*)$/.exec(line) ?? []
    if (words === undefined) continue
    const [name = '', why = ''] = not ? splitNameAndReason(words) : [words]
    assertions.push({
      name: name || `assertion ${assertions.length + 1}`,
      ok: !not,
      expected: 'ok',
      actual: not ? `not ok${why && `: ${why}`}` : 'ok',
    })
  }
  if (planned !== undefined && planned !== assertions.length)
    assertions.push({ name: 'plan', ok: false, expected: `${planned} assertions`, actual: `${assertions.length}` })
  return assertions
}

function splitNameAndReason(words: string): [string, string] {
  const at = words.indexOf(': ')
  return at < 0 ? [words, ''] : [words.slice(0, at), words.slice(at + 2)]
}
