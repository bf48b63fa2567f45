#!/usr/bin/env -S node --max-semi-space-size=2
/** The `holdfast` executable of a Git checkout. For `holdfast init`, it first installs the external programs that every backup needs. */
import { findCommandWords } from '../src/cli/argv.ts'

const REQUIRED_PROGRAMS = ['age', 'age-keygen', 'zstd', 'setpriv', 'temporal']

async function installRequiredPrograms(): Promise<boolean> {
  const [{ ensureToolbox }, { PROGRAMS }, { HoldfastError, messageOf }] = await Promise.all([
    import('./toolbox/ensure.ts'),
    import('./toolbox/programs.ts'),
    import('../src/core/errors.ts'),
  ])
  try {
    await ensureToolbox({ only: PROGRAMS.filter(({ name }) => REQUIRED_PROGRAMS.includes(name)) })
    return true
  } catch (error) {
    process.stderr.write(`${messageOf(error)}\n${error instanceof HoldfastError ? `next: ${error.next}\n` : ''}`)
    return false
  }
}

const args = process.argv.slice(2)
const isHelp = args.some((word) => ['-h', '--help'].includes(word))
if (findCommandWords(args)[0] !== 'init' || isHelp || (await installRequiredPrograms())) await import('../workers/holdfast.ts')
else process.exitCode = 1
