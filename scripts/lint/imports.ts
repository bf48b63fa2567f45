/** Lists the imports of a TypeScript file, and distinguishes type-only imports from runtime imports. */
import { type ModuleItem, parseSync } from '@swc/core'

export interface SourceImport {
  /** The module specifier as written in the source, like `../src/core/errors.ts`, `node:fs` or `zod`. */
  specifier: string
  line: number
  /** True for `import type` and `export type` only: `import { type A }` still loads the module. */
  typeOnly: boolean
}

/** Returns the static imports and re-exports in source order, followed by the dynamic imports. */
export function parseImports(source: string): SourceImport[] {
  const module = parseSync(source, { syntax: 'typescript', target: 'esnext' })
  const found = [...module.body.flatMap(findStaticImports), ...findDynamicImports(module)]
  return found.map(({ specifier, typeOnly }) => ({ specifier, typeOnly, line: findLineNumber(source, specifier) }))
}

type ImportWithoutLine = Omit<SourceImport, 'line'>

function findStaticImports(item: ModuleItem): ImportWithoutLine[] {
  if (item.type === 'ImportDeclaration') return [{ specifier: item.source.value, typeOnly: item.typeOnly }]
  if (item.type === 'ExportAllDeclaration')
    return [{ specifier: item.source.value, typeOnly: 'typeOnly' in item && item.typeOnly === true }]
  if (item.type === 'ExportNamedDeclaration' && item.source)
    return [{ specifier: item.source.value, typeOnly: item.typeOnly === true }]
  return []
}

/** Finds `import('…')` calls at any depth. An `import('…')` in a type is a different AST node and is ignored. */
function findDynamicImports(node: unknown): ImportWithoutLine[] {
  if (Array.isArray(node)) return node.flatMap(findDynamicImports)
  if (typeof node !== 'object' || node === null) return []
  const {
    type,
    callee,
    arguments: args,
  } = node as {
    type?: string
    callee?: { type?: string }
    arguments?: { expression: { type: string; value?: string } }[]
  }
  const first = args?.[0]?.expression
  const own =
    type === 'CallExpression' && callee?.type === 'Import' && first?.type === 'StringLiteral'
      ? [{ specifier: first.value ?? '', typeOnly: false }]
      : []
  return [...own, ...Object.values(node).flatMap(findDynamicImports)]
}

function findLineNumber(source: string, specifier: string): number {
  const at = Math.max(source.indexOf(`'${specifier}'`), source.indexOf(`"${specifier}"`))
  return source.slice(0, Math.max(at, 0)).split('\n').length
}
