/**
 * Counts the places outside src/drivers that ask which driver a source has. A new driver with the same capability has
 * to change each of them, so their number may only fall.
 */
import { parseSync } from '@swc/core'
import { KNOWN_DRIVERS } from '../../src/core/records/record-features.ts'
import { getName, type Node, walk } from './wording.ts'

/** Lower this number when you remove a check. Never raise it. */
const MAX_DRIVER_CHECKS = 55

/** These functions identify a driver as surely as its name does. Most formats belong to a single driver. */
const PREDICATES = ['isDump', 'isCluster', 'isPostgres', 'isFolder', 'usesPgbackrest', 'getFormat']

const isDriverField = (node: Node): boolean => getName(node) === 'driver'
const isConstant = (node: Node): boolean =>
  KNOWN_DRIVERS.some((name) => name === node['value']) || /^[A-Z_]+$/.test(getName(node))

function isDriverCheck(node: Node): boolean {
  if (node.type === 'SwitchStatement') return isDriverField(node['discriminant'] as Node)
  if (node.type === 'BinaryExpression') {
    const sides = [node['left'], node['right']] as Node[]
    return /^[!=]==$/.test(String(node['operator'])) && sides.some(isDriverField) && sides.some(isConstant)
  }
  if (node.type !== 'CallExpression') return false

  const callee = node['callee'] as Node
  const args = (node['arguments'] as Node[]).map((argument) => argument['expression'] as Node)
  if (/^(?:includes|has|startsWith|endsWith|test)$/.test(getName(callee)))
    return [(callee['object'] ?? callee) as Node, ...args].some(isDriverField)
  return [callee, ...args].some((part) => part.type === 'Identifier' && PREDICATES.includes(getName(part)))
}

/**
 * Returns a message if the number of checks differs from `limit`.
 *
 * @param files - The text of each production file, by path.
 */
export function limitDriverChecks(files: ReadonlyMap<string, string>, limit = MAX_DRIVER_CHECKS): string[] {
  const found = [...files]
    .filter(([file]) => !file.startsWith('src/drivers/'))
    .flatMap(([file, text]) =>
      [...walk(parseSync(text, { syntax: 'typescript' }))].filter(isDriverCheck).map(() => file),
    )
  if (found.length === limit) return []
  if (found.length < limit) return [`scripts/lint/driver-checks.ts: lower MAX_DRIVER_CHECKS to ${found.length}`]
  return [
    `${found.length} places ask which driver a source has, and the limit is ${limit}. Ask for a trait or a capability from src/driver-kit instead. They are in ${[...new Set(found)].join(', ')}`,
  ]
}
