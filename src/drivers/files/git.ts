/** Records the state of the git repository that contains the source, and optionally commits and pushes changes before a backup. */
import { readFile, realpath, stat } from 'node:fs/promises'
import { hostname } from 'node:os'
import { join, relative } from 'node:path'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import type { Command } from '../../process/command.ts'
import { run } from '../../process/run.ts'
import type { FilesSourceConfig } from './config.ts'
import { type BytePath, formatPathList, fromBytes, matchPathOrAncestor, toBytes, toText } from './paths.ts'
import { MAX_BUFFERED_SCAN_BYTES } from './archive.ts'
import { detectSecret } from './secrets.ts'
import { createFileSelection } from './selection.ts'

export interface GitState {
  commit: string
  branch: string
  /** Number of paths under the source root with uncommitted changes. */
  changed: number
}

const TIMEOUT_MS = 120_000

interface GitRepository {
  root: string
  top: string
  /**
   * The owner of the directory, if the worker runs as root. Git refuses other users, and the owner could not modify objects that root
   * created.
   */
  user: string | undefined
}

/** Returns undefined if `root` is not in a git repository, or if git is not installed. */
export async function findGitRepository(root: string, signal: AbortSignal): Promise<GitRepository | undefined> {
  const user = process.getuid?.() === 0 ? await getOwnerName(root, signal) : undefined
  const found = await run(gitCommand({ root, user }, ['rev-parse', '--show-toplevel']), {
    accept: [0, 128],
    signal,
    timeoutMs: TIMEOUT_MS,
  }).catch((error: unknown) => {
    if (error instanceof HoldfastError && error.code === 'TOOL_MISSING') return undefined
    throw error
  })
  if (found?.exitCode !== 0) return undefined
  return { root, user, top: found.stdout.replace(/\n$/, '') }
}

async function getOwnerName(root: string, signal: AbortSignal): Promise<string | undefined> {
  if ((await stat(root).catch(() => undefined))?.uid === 0) return undefined
  const { stdout } = await run({ program: 'stat', args: ['--format=%U', '--', root] }, { signal })
  return stdout.trim() === 'UNKNOWN' ? undefined : stdout.trim()
}

const gitCommand = ({ root, user }: Pick<GitRepository, 'root' | 'user'>, args: string[], more: Partial<Command> = {}): Command => ({
  program: 'git',
  args: ['-C', root, '--literal-pathspecs', ...args],
  // Disable prompts, because backups run unattended.
  env: { GIT_TERMINAL_PROMPT: '0', GIT_SSH_COMMAND: 'ssh -o BatchMode=yes', GIT_OPTIONAL_LOCKS: '0', LC_ALL: 'C' },
  ...(user !== undefined && { user }),
  ...more,
})

export async function readGitState(repository: GitRepository, signal: AbortSignal): Promise<GitState> {
  const query = async (args: string[]) =>
    (await run(gitCommand(repository, args), { accept: [0, 1, 128], signal, timeoutMs: TIMEOUT_MS })).stdout.trim()
  return {
    commit: (await query(['rev-parse', '--verify', '--quiet', 'HEAD'])) || 'none',
    branch: (await query(['symbolic-ref', '--short', '--quiet', 'HEAD'])) || 'none',
    changed: (await listChangedPaths(repository, signal)).length,
  }
}

/** Returns the modified, new and deleted paths, relative to the source root. */
async function listChangedPaths(repository: GitRepository, signal: AbortSignal): Promise<BytePath[]> {
  const args = ['status', '--porcelain=v1', '-z', '--untracked-files=all', '--no-renames', '--', '.']
  const { stdout, truncated } = await run(gitCommand(repository, args), { signal, timeoutMs: TIMEOUT_MS })
  if (truncated)
    throw errors.sourceUnfit(`Cannot list the changes in ${repository.root}: there are too many`, {
      object: repository.root,
      next: 'commit them once by hand',
    })
  const above = relative(repository.top, await realpath(repository.root))
  const prefix = above === '' ? '' : `${above}/`
  return stdout.split('\0').flatMap((line) => (line === '' ? [] : [fromBytes(Buffer.from(line.slice(3 + prefix.length)))]))
}

export interface GitCommitResult {
  /** Files that were not committed because of secrets, and a failed push. */
  warnings: string[]
}

/** Commits the changed files that belong to the source, if any, and pushes if `git.push` is set. */
export async function commitTree(
  config: FilesSourceConfig,
  repository: GitRepository,
  id: string,
  signal: AbortSignal,
): Promise<GitCommitResult> {
  const { message, push } = config.git
  const { wanted, secrets } = await classifyChangedPaths(config, await listChangedPaths(repository, signal))
  const warnings = secrets.length > 0 ? [`not committed, because it has a secret: ${formatPathList(secrets)}`] : []
  if (wanted.length > 0) {
    const paths = Buffer.concat(wanted.map((path) => toBytes(`${path}\0`)))
    const fromInput = ['--pathspec-from-file=-', '--pathspec-file-nul']
    const options = { signal, timeoutMs: TIMEOUT_MS }
    await run(gitCommand(repository, ['add', '--all', ...fromInput], { stdin: paths }), options)
    const text = message.replaceAll('{id}', id)
    const commit = ['commit', '--quiet', '--only', '-m', text, ...fromInput]
    await run(gitCommand(repository, [...(await getIdentityArgs(repository, signal)), ...commit], { stdin: paths }), options)
  }
  if (push === undefined) return { warnings }
  try {
    await run(gitCommand(repository, ['push', '--quiet', push, 'HEAD']), { signal, timeoutMs: TIMEOUT_MS })
  } catch (error) {
    if (signal.aborted) throw error
    warnings.push(`Cannot push the commit to ${push}: ${messageOf(error)}`)
  }
  return { warnings }
}

/** Returns git options that set Holdfast as the committer, unless `user.email` is configured. */
async function getIdentityArgs(repository: GitRepository, signal: AbortSignal): Promise<string[]> {
  const { exitCode } = await run(gitCommand(repository, ['config', 'user.email']), { accept: [0, 1], signal, timeoutMs: TIMEOUT_MS })
  return exitCode === 0 ? [] : ['-c', 'user.name=Holdfast', '-c', `user.email=holdfast@${hostname()}`]
}

/** Splits the paths into files to commit and files with secrets, by the same rules as the backup. A pushed secret cannot be taken back. */
async function classifyChangedPaths(
  config: FilesSourceConfig,
  paths: readonly BytePath[],
): Promise<{ wanted: BytePath[]; secrets: BytePath[] }> {
  const selection = createFileSelection({ ...config, maxAge: undefined, minAge: undefined })
  const wanted: BytePath[] = []
  const secrets: BytePath[] = []
  for (const path of paths) {
    if (selection.leftOut(path, 'file') !== undefined || hasExcludedAncestor(selection, path)) continue
    if (selection.include && matchPathOrAncestor(selection.include, path) === undefined) continue
    if (selection.scanned(path) && (await mayContainSecret(join(config.root, toText(path))))) secrets.push(path)
    else wanted.push(path)
  }
  return { wanted, secrets }
}

function hasExcludedAncestor(selection: ReturnType<typeof createFileSelection>, path: BytePath): boolean {
  const words = path.split('/')
  return words.slice(1).some((_, index) => selection.leftOut(words.slice(0, index + 1).join('/'), 'folder') !== undefined)
}

/** A file that is too large to scan in memory also counts as a secret, so it is not committed. */
async function mayContainSecret(file: string): Promise<boolean> {
  const found = await stat(file).catch(() => undefined)
  if (!found?.isFile()) return false
  return found.size > MAX_BUFFERED_SCAN_BYTES || detectSecret((await readFile(file)).toString('latin1')) !== undefined
}
