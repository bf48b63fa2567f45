/** Read-only checks before a backup of files: GNU tar, the selected files, GPG keys and the git repository. */
import { errors, messageOf } from '../../core/errors.ts'
import { run } from '../../process/run.ts'
import type { PreflightResult } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { FilesSourceConfig } from './config.ts'
import { findGitRepository } from './git.ts'
import { listKeyCommand } from './gpg.ts'
import { createFileSelection, createWalkReport, statTree } from './selection.ts'

type Finding = PreflightResult['checks'][number]

/** The preflight stops after this many files, so that a large tree is not walked twice. */
const MAX_SAMPLED_FILES = 50_000

export async function preflight(config: FilesSourceConfig, context: DriverContext): Promise<PreflightResult> {
  context.onProgress({ phase: 'preflight' })
  const versions: Record<string, string> = { tar: await getTarVersion(context.signal) }
  const walkReport = createWalkReport()
  let files = 0
  let bytes = 0
  let isComplete = true
  for await (const { type, size } of statTree(config.root, createFileSelection(config), walkReport)) {
    context.signal.throwIfAborted()
    files += type === 'file' ? 1 : 0
    bytes += size
    isComplete = files < MAX_SAMPLED_FILES
    if (!isComplete) break
  }
  const checks = [
    checkHasFiles(config, files, isComplete),
    isComplete ? checkIncludePatterns(config, walkReport.matched) : undefined,
    ...(await Promise.all((config.gpg?.recipients ?? []).map((recipient) => checkGpgRecipient(config, recipient, context.signal)))),
    await checkGitRepository(config, context.signal),
  ]
  return { versions, estimateBytes: bytes, checks: checks.filter((check) => check !== undefined) }
}

async function getTarVersion(signal: AbortSignal): Promise<string> {
  const { stdout } = await run({ program: 'tar', args: ['--version'] }, { signal })
  const version = /^tar \(GNU tar\) (\S+)/.exec(stdout)?.[1]
  if (version) return version
  throw errors.toolMissing(`the program tar on this machine is not GNU tar: ${stdout.split('\n')[0]}`, {
    object: 'tar',
    next: 'install GNU tar, and make sure that it is found as tar',
  })
}

/** This check is not required, because the safety backup must succeed even if the directory has lost all its files. */
function checkHasFiles({ root }: FilesSourceConfig, files: number, isComplete: boolean): Finding {
  const ok = files > 0
  return {
    name: 'files',
    ok,
    required: false,
    report: 'byBackup',
    detail: ok ? `${files}${isComplete ? '' : ' and more'} below ${root}` : `${root} has no files to back up`,
    next: 'check root, include and exclude of the source',
  }
}

/** An `include` pattern without matches usually means a typo or a deleted file. */
function checkIncludePatterns({ include = [] }: FilesSourceConfig, matched: ReadonlySet<string>): Finding | undefined {
  const empty = include.filter((pattern) => !matched.has(pattern))
  if (include.length === 0) return undefined
  return {
    name: 'include',
    ok: empty.length === 0,
    required: false,
    report: 'byBackup',
    detail: empty.length === 0 ? 'every pattern matches' : `nothing matches ${empty.join(', ')}`,
    next: 'correct include of the source',
  }
}

async function checkGpgRecipient({ gpg }: FilesSourceConfig, recipient: string, signal: AbortSignal): Promise<Finding | undefined> {
  if (!gpg) return undefined
  const problem = await run(listKeyCommand(gpg, recipient), { signal }).then(
    () => undefined,
    (error: unknown) => messageOf(error),
  )
  return {
    name: 'gpg',
    ok: problem === undefined,
    required: true,
    detail: problem ?? `the keyring has ${recipient}`,
    next: `as the worker's user, import the public key of ${recipient}: gpg --import <file>`,
  }
}

async function checkGitRepository({ root, git }: FilesSourceConfig, signal: AbortSignal): Promise<Finding | undefined> {
  if (!git.commit) return undefined
  const found = await findGitRepository(root, signal)
  return {
    name: 'git',
    ok: found !== undefined,
    required: true,
    detail: found ? `${root} is in the repository ${found.top}` : `${root} is not in a git repository`,
    next: 'run git init there, or remove git.commit',
  }
}
