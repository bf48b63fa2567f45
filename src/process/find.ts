/** Where a program is, looked up before it is started: a missing one is then told from one that exits 127. */
import { accessSync, constants, statSync } from 'node:fs'
import { delimiter, join, resolve } from 'node:path'
import { HoldfastError } from '../core/errors.ts'
import type { Command } from './command.ts'

type ProgramQuery = Pick<Command, 'program' | 'env' | 'cwd'>

/** Returns the path of the command's executable, or undefined if it is not found. A name without a slash is searched on PATH. */
export function findProgram({ program, env, cwd }: ProgramQuery): string | undefined {
  const candidates = program.includes('/') ? [resolve(cwd ?? '.', program)] : listPathCandidates(program, env?.PATH ?? process.env.PATH)
  return candidates.find(isExecutableFile)
}

/**
 * Returns the path of the command's executable. Resolving it before the start distinguishes a missing program from exit code 127.
 *
 * @throws TOOL_MISSING if it is not found or not executable.
 */
export function requireProgram(command: ProgramQuery): string {
  const { program } = command
  const path = findProgram(command)
  if (path) return path
  throw new HoldfastError('TOOL_MISSING', `Cannot run ${program}: it is not installed, or not executable`, {
    object: program,
    next: program.includes('/') ? `correct the path ${program}` : `install ${program} on this machine, or add its folder to PATH`,
  })
}

function listPathCandidates(program: string, path = '/usr/local/bin:/usr/bin:/bin'): string[] {
  return path
    .split(delimiter)
    .filter(Boolean)
    .map((folder) => join(folder, program))
}

function isExecutableFile(path: string): boolean {
  try {
    accessSync(path, constants.X_OK)
    return statSync(path).isFile()
  } catch {
    return false
  }
}
