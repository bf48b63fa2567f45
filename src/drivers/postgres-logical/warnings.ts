const MAX_WARNINGS = 20

/** Extracts the warnings of a successful pg_dump for the manifest. Detail lines are joined to their warning, and hints are dropped. */
export function parseDumpWarnings(stderr: string): string[] {
  const warnings: string[] = []
  for (const line of stderr.split('\n').map((text) => text.trim())) {
    const detail = /^pg_\w+: detail: (.*)$/.exec(line)?.[1]
    if (detail !== undefined && warnings.length > 0) warnings[warnings.length - 1] += ` ${detail}`
    else if (line !== '' && !/^pg_\w+: hint: /.test(line)) warnings.push(line)
  }
  return warnings.length <= MAX_WARNINGS
    ? warnings
    : [...warnings.slice(0, MAX_WARNINGS), `… and ${warnings.length - MAX_WARNINGS} more of the kind`]
}
