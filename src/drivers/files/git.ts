/**
 * Records the state of the git repository that contains the source, and optionally commits and pushes changes before a
 * backup.
 */
import { readFile, realpath, stat } from 'node:fs/promises'
import { hostname } from 'node:os'
import { join, relative } from 'node:path'
import { errors, hasErrorCode, messageOf } from '../../core/errors.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { run, type RunResult } from '../../util/process/run.ts'
import type { FilesSourceConfig } from './config.ts'
import { isInOwnFolder } from './own-folders.ts'
import { type BytePath, formatPathList, fromText, toBytes, toText } from './paths.ts'
import { detectSecret, MAX_BUFFERED_SCAN_BYTES } from './secrets.ts'
import { type FileSelection, isSelectedByName } from './selection.ts'

const TIMEOUT_MS = 120_000
/** Environment for git that disables credential prompts, because backups run unattended. */
const GIT_ENV = {
  GIT_TERMINAL_PROMPT: '0',
  GIT_SSH_COMMAND: 'ssh -o BatchMode=yes',
  GIT_OPTIONAL_LOCKS: '0',
  LC_ALL: 'C',
}

interface GitRepository {
  root: string
  /** The top-level directory of the working tree. */
  top: string
  /** Runs git with the source's root as the working directory. */
  git(args: string[], options?: { accept?: number[]; stdin?: Buffer }): Promise<RunResult>
}

/**
 * Finds the git repository that contains `root`. Returns undefined if no such repository exists, or if git is not
 * installed.
 */
export async function findGitRepository(root: string, signal: AbortSignal): Promise<GitRepository | undefined> {
  // Git refuses users other than the owner, and the owner could not modify objects that root created.
  const user = process.getuid?.() === 0 ? await getOwnerName(root, signal) : undefined
  const git: GitRepository['git'] = (args, { accept, stdin } = {}) => {
    const command = { program: 'git', args: ['-C', root, '--literal-pathspecs', ...args], env: GIT_ENV, user, stdin }
    return run(command, { accept, signal, timeoutMs: TIMEOUT_MS })
  }
  try {
    const { exitCode, stdout } = await git(['rev-parse', '--show-toplevel'], { accept: [0, 128] })
    return exitCode === 0 ? { root, top: stdout.replace(/\n$/, ''), git } : undefined
  } catch (error) {
    if (hasErrorCode(error, 'TOOL_MISSING')) return undefined
    throw error
  }
}

async function getOwnerName(root: string, signal: AbortSignal): Promise<string | undefined> {
  if ((await stat(root).catch(() => undefined))?.uid === 0) return undefined
  const { stdout } = await run({ program: 'stat', args: ['--format=%U', '--', root] }, { signal })
  return stdout.trim() === 'UNKNOWN' ? undefined : stdout.trim()
}

/** Returns the commit, the branch, and the number of paths under the source root with uncommitted changes. */
export async function readGitState(
  repository: GitRepository,
): Promise<{ commit: string; branch: string; changed: number }> {
  const query = async (args: string[]) => (await repository.git(args, { accept: [0, 1, 128] })).stdout.trim() || 'none'
  return {
    commit: await query(['rev-parse', '--verify', '--quiet', 'HEAD']),
    branch: await query(['symbolic-ref', '--short', '--quiet', 'HEAD']),
    changed: (await listChangedPaths(repository)).length,
  }
}

/** Returns the modified, new and deleted paths, relative to the source root. */
async function listChangedPaths({ root, top, git }: GitRepository): Promise<BytePath[]> {
  const { stdout, truncated } = await git([
    'status',
    '--porcelain=v1',
    '-z',
    '--untracked-files=all',
    '--no-renames',
    '--',
    '.',
  ])
  if (truncated)
    throw errors.sourceUnfit(`Cannot list the changes in ${root}: there are too many`, {
      object: root,
      next: 'commit the changes manually',
    })
  const subdirectory = relative(top, await realpath(root))
  const prefix = subdirectory === '' ? '' : `${subdirectory}/`
  return stdout.split('\0').flatMap((line) => (line === '' ? [] : [fromText(line.slice(3 + prefix.length))]))
}

/**
 * Commits the changed files of the source, and pushes if `git.push` is set. Returns warnings for files with secrets and
 * a failed push.
 */
export async function commitTree(
  config: FilesSourceConfig,
  selection: FileSelection,
  repository: GitRepository,
  id: string,
): Promise<Warning[]> {
  const { git } = repository
  const { message, push } = config.git
  const paths: BytePath[] = []
  const secrets: BytePath[] = []
  for (const path of await listChangedPaths(repository)) {
    // Apply the same rules as the backup, because a pushed secret cannot be taken back.
    if (!isSelectedByName(selection, path, 'file') || (await isInOwnFolder(config.root, selection, path))) continue
    if (selection.isScanned(path) && (await mayContainSecret(join(config.root, toText(path))))) secrets.push(path)
    else paths.push(path)
  }
  const warnings =
    secrets.length > 0
      ? toWarnings('step-failed', `not committed to git because of a possible secret: ${formatPathList(secrets)}`)
      : []
  if (paths.length > 0) {
    const stdin = Buffer.concat(paths.map((path) => toBytes(`${path}\0`)))
    const fromStdin = ['--pathspec-from-file=-', '--pathspec-file-nul']
    await git(['add', '--all', ...fromStdin], { stdin })
    const hasIdentity = (await git(['config', 'user.email'], { accept: [0, 1] })).exitCode === 0
    const identity = hasIdentity ? [] : ['-c', 'user.name=Holdfast', '-c', `user.email=holdfast@${hostname()}`]
    await git([...identity, 'commit', '--quiet', '--only', '-m', message.replaceAll('{id}', id), ...fromStdin], {
      stdin,
    })
  }
  try {
    if (push !== undefined) await git(['push', '--quiet', push, 'HEAD'])
  } catch (error) {
    if (hasErrorCode(error, 'CANCELLED')) throw error
    warnings.push({ id: 'step-failed', message: `Cannot push the commit to ${push}: ${messageOf(error)}` })
  }
  return warnings
}

/** Returns true if a file contains a secret or is too large to scan in memory. Such a file is not committed. */
async function mayContainSecret(file: string): Promise<boolean> {
  const found = await stat(file).catch(() => undefined)
  if (!found?.isFile()) return false
  return found.size > MAX_BUFFERED_SCAN_BYTES || detectSecret(await readFile(file, 'latin1')) !== undefined
}
