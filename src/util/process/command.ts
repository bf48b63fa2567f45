/** Describes a program to run, and locates its executable. */
import { accessSync, constants, statSync } from 'node:fs'
import { homedir } from 'node:os'
import { delimiter, join, resolve } from 'node:path'
import { abbreviateRecipient } from '../../core/format.ts'
import { errors } from '../../core/errors.ts'

/** Changes to the worker's environment variables. An undefined value removes a variable. */
export type Environment = Readonly<Record<string, string | undefined>>

/** A program with its arguments and environment, for `run`, `startChain` or `startDaemon`. */
export interface Command {
  program: string
  /**
   * The program's arguments. They must not contain secrets, because every user of the machine can read the arguments of
   * a process.
   */
  args: readonly string[]
  /** Environment variables for the program, in addition to the worker's environment. They may contain secrets. */
  env?: Environment
  cwd?: string
  /** The operating system user to run as. Ignored unless the worker is root. */
  user?: string
  /** The program's input. Stdin is closed after this data is written. */
  stdin?: string | Buffer
  /**
   * If true, a C program writes its standard output in blocks of 64 KiB instead of 4 KiB, which saves CPU time in the
   * program and in its reader. Ignored if `stdbuf` is not installed.
   */
  hasBulkOutput?: boolean
  /** The command that messages show, if `program` is only its wrapper. */
  displayed?: Command
}

/** Formats a command as one line for messages, without its environment and input. */
export function describeCommand(command: Command): string {
  if (command.displayed) return describeCommand(command.displayed)
  const args = command.args
    .slice(0, MAX_DESCRIBED_ARGS)
    .map((word) => (word.startsWith('age1') ? abbreviateRecipient(word) : word))
  const line = [command.program, ...args]
    .map((word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : JSON.stringify(word)))
    .join(' ')
  return command.args.length > args.length ? `${line} …` : line
}

/** Keeps error messages short. A pg_dump command can name thousands of tables. */
const MAX_DESCRIBED_ARGS = 60

type ProgramQuery = Pick<Command, 'program' | 'env' | 'cwd'>

/** The programs that src/util/programs/required-programs.ts may install into the cache directory. */
const INSTALLED_PROGRAMS = ['age', 'age-keygen', 'zstd', 'temporal']

/** Returns the home directory. A user without HOME and without an entry in /etc/passwd gets a path that is missing. */
export function getHomeDir(): string {
  try {
    return homedir()
  } catch {
    return '/nonexistent'
  }
}

/** Returns the directory for the programs that Holdfast downloads: HOLDFAST_CACHE, or ~/.cache/holdfast. */
export const cacheDir = (): string => resolve(process.env['HOLDFAST_CACHE'] || join(getHomeDir(), '.cache', 'holdfast'))

/** Returns the directory that has the downloaded programs, or links to them. */
export const cacheBin = (): string => join(cacheDir(), 'bin')

/**
 * Returns the path of the command's executable, or undefined if it is not found. A name without a slash is searched on
 * PATH, and then among the programs that Holdfast installed.
 */
export function findProgram({ program, env, cwd }: ProgramQuery): string | undefined {
  const candidates = program.includes('/')
    ? [resolve(cwd ?? '.', program)]
    : listPathCandidates(program, env?.PATH ?? process.env.PATH)
  const found = candidates.find(isExecutableFile)
  return found || !INSTALLED_PROGRAMS.includes(program) ? found : findProgram({ program: join(cacheBin(), program) })
}

/**
 * Returns the path of the command's executable. This lookup is done before starting the program, because exit code 127
 * alone does not show whether a program is missing.
 *
 * @throws TOOL_MISSING if the program is not found or not executable.
 */
export function requireProgram(command: ProgramQuery): string {
  const { program } = command
  const path = findProgram(command)
  if (path) return path
  throw errors.toolMissing(`Cannot run ${program}: it is not installed, or not executable`, {
    object: program,
    next: program.includes('/')
      ? `correct the path ${program}`
      : `install ${program} on this machine, or add its folder to PATH`,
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
