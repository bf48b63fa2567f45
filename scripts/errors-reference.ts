/**
 * Generates docs/errors.md from the registry in src/core/errors.ts: `node scripts/errors-reference.ts`. A test checks
 * that the file is up to date.
 */
import { mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { EXIT_MEANINGS } from '../src/cli/global-options-and-errors.ts'
import { ERRORS, EXIT, type ErrorEntry } from '../src/core/errors.ts'

/** Returns the expected content of docs/errors.md. */
export function renderErrorsReference(): string {
  const codes = Object.entries<ErrorEntry>(ERRORS).sort(([a], [b]) => (a < b ? -1 : 1))
  const rows = codes.map(
    ([code, entry]) =>
      `| \`${code}\` | ${entry.retryable ? 'yes' : 'no'} | ${entry.exitCode} | ${escapeCell(entry.next)} |`,
  )
  const exits = Object.entries(EXIT_MEANINGS).map(
    ([name, meaning]) => `| ${EXIT[name as keyof typeof EXIT]} | ${meaning} |`,
  )
  return `# Errors

Generated from \`src/core/errors.ts\` by \`node scripts/errors-reference.ts\`.

Every error has a code, the object it is about, and what to do next. A code never changes its meaning and is never
removed. "Retried" says whether Temporal normally retries the step automatically.

| code | retried | exit code | what to do next |
| --- | --- | --- | --- |
${rows.join('\n')}

## Exit codes of the command line

| exit code | meaning |
| --- | --- |
${exits.join('\n')}
`
}

/** Escapes `|`, and the `<` of a placeholder such as `<source>`, which Markdown would take for an HTML tag. */
function escapeCell(text: string): string {
  return text.replace(/[|<]/g, '\\$&')
}

if (import.meta.main) {
  const docs = join(import.meta.dirname, '..', 'docs')
  mkdirSync(docs, { recursive: true })
  writeFileSync(join(docs, 'errors.md'), renderErrorsReference())
}
