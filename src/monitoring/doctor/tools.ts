/** Checks that the external programs that the configuration requires are installed, and reports their versions. */
import { join } from 'node:path'
import type { Config } from '../../config/schema.ts'
import { listWrittenSources } from '../../config/discovery/server-sources.ts'
import type { RequiredProgram } from '../../driver-kit/driver.ts'
import { loadDriver } from '../../drivers/registry.ts'
import { run } from '../../util/process/run.ts'
import { findSandboxProblem } from '../../util/process/sandbox.ts'
import { describeSandboxProblem } from '../../temporal/task-queues.ts'
import type { DoctorRecorder } from './report.ts'
import { locateRepository } from '../../repository/stores/registry.ts'

const TIMEOUT_MS = 30_000
const SITE_PROGRAMS = ['psql', 'initdb', 'pg_rewind', 'pg_basebackup', 'pg_controldata', 'pg_waldump']

/** Runs each required program to read its version, and tests the sandbox. */
export async function checkTools(config: Config, recorder: DoctorRecorder): Promise<void> {
  const checks = (await listRequiredTools(config)).map((tool) =>
    recorder.guard(tool.program, 'version', async () =>
      recorder.pass(tool.program, 'version', `${await readToolVersion(tool)}, ${tool.purpose}`),
    ),
  )
  await Promise.all(checks)
  const problem = await findSandboxProblem()
  if (problem)
    recorder.record('bwrap', 'sandbox', {
      detail: describeSandboxProblem(problem),
      next: problem.next,
      isAdvice: problem.landlockAbi !== undefined,
    })
  else recorder.pass('bwrap', 'sandbox', 'this user can create a sandbox for restored data')
  recorder.all.sort((a, b) => (a.object < b.object ? -1 : 1))
}

async function readToolVersion({ program, args = ['--version'], readVersion }: RequiredProgram): Promise<string> {
  if (readVersion) return (await readVersion(AbortSignal.timeout(TIMEOUT_MS))) ?? 'installed'
  const { stdout, stderr } = await run({ program, args }, { timeoutMs: TIMEOUT_MS })
  return `${stdout}${stderr}`.trim().split('\n')[0] ?? ''
}

/**
 * Lists the required programs without duplicates.
 *
 * @param postgresBinDir - The directory of the PostgreSQL programs for sources and sites without `binDir`. If omitted,
 *   those programs are skipped, because their version depends on the server.
 */
export async function listRequiredTools(config: Config, postgresBinDir?: string): Promise<RequiredProgram[]> {
  const groups = Object.values(config.failoverGroups)
  const hasType = (entries: object, type: string) => Object.values(entries).some((entry) => entry.type === type)
  const tools: RequiredProgram[] = [
    { program: 'age', purpose: 'encrypts backups' },
    { program: 'zstd', purpose: 'compresses backups' },
    { program: 'setpriv', purpose: 'stops child processes when their worker exits' },
  ]
  if (Object.values(config.repositories).some((repository) => locateRepository(repository).sshHost))
    tools.push({ program: 'ssh', purpose: 'reaches a repository', args: ['-V'] })
  else if (
    [...Object.values(listWrittenSources(config)), ...Object.values(config.servers)].some((entry) => 'ssh' in entry)
  )
    tools.push({ program: 'ssh', purpose: 'reaches a bastion', args: ['-V'] })
  // Only the PostgreSQL drivers read binDir.
  const sources = Object.values(config.sources).map((source) => ({ binDir: postgresBinDir, ...source }))
  for (const source of sources) tools.push(...((await loadDriver(source)).programs?.(source) ?? []))

  const purpose = 'stops and starts applications'
  if (hasType(config.applications, 'kubernetes'))
    tools.push({ program: 'kubectl', purpose, args: ['version', '--client'] })
  if (hasType(config.applications, 'systemd')) tools.push({ program: 'systemctl', purpose })

  for (const { binDir = postgresBinDir } of groups.flatMap(({ sites }) => Object.values(sites)))
    if (binDir !== undefined)
      tools.push(...SITE_PROGRAMS.map((name) => ({ program: join(binDir, name), purpose: 'rebuilds a site' })))
  if (groups.some(({ traffic }) => hasType(traffic, 'rfc2136'))) {
    tools.push({ program: 'nsupdate', purpose: 'moves DNS records', args: ['-V'] })
    tools.push({ program: 'dig', purpose: 'queries name servers', args: ['-v'] })
  }
  return [...new Map(tools.map((tool) => [tool.program, tool])).values()]
}
