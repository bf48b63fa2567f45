/** Checks all sources for forbidden imports and import cycles, including cycles through type imports. Exits with 1 if it finds any. */
import { globSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import { resolveImport, checkImport } from './import-rules.ts'
import { findCycles } from './cycles.ts'
import { parseImports } from './imports.ts'

const FOLDERS = ['src', 'workflows', 'activities', 'workers', 'scripts', 'test']

/** Returns one message per violation in the project at `root`. */
export function lintImports(root: string): string[] {
  const findings: string[] = []
  const graph = new Map<string, string[]>()
  for (const file of globSync(`{${FOLDERS.join(',')}}/**/*.ts`, { cwd: root }).sort()) {
    const imports = parseImports(readFileSync(join(root, file), 'utf8'))
    for (const found of imports) {
      const problem = checkImport(file, found)
      if (problem) findings.push(`${file}:${found.line}: ${problem}`)
    }
    graph.set(
      file,
      imports.flatMap((found) => resolveImport(file, found.specifier) ?? []),
    )
  }
  return [...findings, ...findCycles(graph).map((cycle) => `${cycle[0]}: import cycle: ${cycle.join(' → ')}`)]
}

if (import.meta.main) {
  const findings = lintImports(join(import.meta.dirname, '..', '..'))
  for (const line of findings) process.stdout.write(`${line}\n`)
  process.exitCode = findings.length ? 1 : 0
}
