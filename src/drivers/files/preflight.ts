/** Read-only checks before a backup of files: GNU tar, the selected files, GPG keys and the git repository. */
import { errors, messageOf } from '../../core/errors.ts'
import { run } from '../../util/process/run.ts'
import type { Job, PreflightResult, SourcePreflightCheck } from '../../driver-kit/job.ts'
import { requiredCheck, warningCheck } from '../../driver-kit/checks.ts'
import type { FilesSourceConfig } from './config.ts'
import { findGitRepository } from './git.ts'
import { gpgCommand } from './gpg.ts'
import { openFileSelection } from './own-folders.ts'
import { createWalkReport, walkTree } from './selection.ts'

/**
 * Maximum number of files to inspect in the checks before a backup. The limit keeps the checks fast for a large
 * directory tree.
 */
const MAX_SAMPLED_FILES = 50_000

export async function preflight(job: Job<FilesSourceConfig>): Promise<PreflightResult> {
  const { config, signal, onProgress } = job
  onProgress({ phase: 'preflight' })
  const { root, include, gpg } = config
  const versions = { tar: await getTarVersion(signal) }
  const report = createWalkReport()
  let files = 0
  let estimateBytes = 0
  for await (const { stat } of walkTree(root, await openFileSelection(job), report)) {
    signal.throwIfAborted()
    if (!stat.isFile()) continue
    files += 1
    estimateBytes += Number(stat.size)
    if (files === MAX_SAMPLED_FILES) break
  }
  const isComplete = files < MAX_SAMPLED_FILES

  // These two checks are not required, because the safety backup must succeed even if the directory has lost its files.
  const found =
    files > 0 ? `${isComplete ? '' : 'at least '}${files} found in ${root}` : `${root} has no files to back up`
  const checks: SourcePreflightCheck[] = [
    {
      ...warningCheck('files', files > 0, found, 'check the root, include and exclude settings of the source'),
      report: 'byBackup',
    },
  ]
  if (include && isComplete) {
    const unmatched = include.filter((pattern) => !report.matched.has(pattern))
    const detail = unmatched.length === 0 ? 'every pattern matches' : `nothing matches ${unmatched.join(', ')}`
    checks.push({
      ...warningCheck('include', unmatched.length === 0, detail, 'correct the include patterns'),
      report: 'byBackup',
    })
  }

  for (const recipient of gpg?.recipients ?? []) {
    const problem = await run(gpgCommand(gpg, ['--list-keys', '--', recipient]), { signal }).then(
      () => undefined,
      messageOf,
    )
    const next = `as the worker's user, import the public key of ${recipient}: gpg --import <file>`
    checks.push(requiredCheck('gpg', problem === undefined, problem ?? `the keyring has ${recipient}`, next))
  }
  if (config.git.commit) {
    const repository = await findGitRepository(root, signal)
    const detail = repository ? `${root} is in the repository ${repository.top}` : `${root} is not in a git repository`
    checks.push(requiredCheck('git', repository !== undefined, detail, 'run git init there, or remove git.commit'))
  }
  return { versions, estimateBytes, checks }
}

async function getTarVersion(signal: AbortSignal): Promise<string> {
  const { stdout } = await run({ program: 'tar', args: ['--version'] }, { signal })
  const version = /^tar \(GNU tar\) (\S+)/.exec(stdout)?.[1]
  if (version) return version
  throw errors.toolMissing(`the program tar on this machine is not GNU tar: ${stdout.split('\n')[0]}`, {
    object: 'tar',
    next: 'install GNU tar, and put it first on the PATH as tar',
  })
}
