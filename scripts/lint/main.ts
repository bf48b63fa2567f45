/**
 * Checks all sources for forbidden imports and import cycles, and the production code for decisions by wording or by a
 * driver's name. Exits with 1 if it finds any.
 */
import { globSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import { resolveImport, checkImport } from './import-rules.ts'
import { findCycles } from './cycles.ts'
import { limitDriverChecks } from './driver-checks.ts'
import { parseImports } from './imports.ts'
import { findWordingDecisions } from './wording.ts'

const PRODUCTION_FOLDERS = ['src', 'workflows', 'activities', 'workers']
const FOLDERS = [...PRODUCTION_FOLDERS, 'scripts', 'test']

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

/** Returns the messages about decisions by wording or by a driver's name in the project at `root`. */
export function lintDecisions(root: string): string[] {
  const files = globSync(`{${PRODUCTION_FOLDERS.join(',')}}/**/*.ts`, { cwd: root }).sort()
  const texts = new Map(files.map((file) => [file, readFileSync(join(root, file), 'utf8')]))
  return [...findWordingDecisions(texts), ...limitDriverChecks(texts)]
}

if (import.meta.main) {
  const root = join(import.meta.dirname, '..', '..')
  const findings = [...lintImports(root), ...lintDecisions(root)]
  for (const line of findings) process.stdout.write(`${line}\n`)
  process.exitCode = findings.length ? 1 : 0
}
