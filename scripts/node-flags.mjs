/** Reads the Node flags from a script's shebang line, such as `#!/usr/bin/env -S node --flag`. */
import { readFileSync } from 'node:fs'

/** @param {string} script its path @returns {string[]} */
export function readNodeFlags(script) {
  const [first = ''] = readFileSync(script, 'utf8').split('\n', 1)
  return /^#!\S+ -S node (.+)$/.exec(first)?.[1]?.split(' ') ?? []
}
