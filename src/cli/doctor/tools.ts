/** Checks that the external programs that the configuration requires are installed, and reports their versions. */
import { join } from 'node:path'
import { type Config, isCluster, isPostgres, usesPgbackrest } from '../../config/schema.ts'
import type { RequiredProgram } from '../../drivers/driver.ts'
import { checkProgramVersion } from '../../drivers/redis/client.ts'
import { run } from '../../process/run.ts'
import type { DoctorRecorder } from './checks.ts'

export async function checkTools(config: Config, recorder: DoctorRecorder): Promise<void> {
  const rdbCheckers = Object.values(config.sources).flatMap((source) => (source.driver === 'redis' ? [source.programs.checkRdb] : []))
  await Promise.all(
    listRequiredTools(config).map(({ program, args = ['--version'], purpose }) =>
      recorder.guard(program, 'version', async () => {
        if (rdbCheckers.includes(program)) {
          const [version = 'installed'] = Object.values(await checkProgramVersion(program, AbortSignal.timeout(30_000)))
          return recorder.pass(program, 'version', `${version}, ${purpose}`)
        }
        const { stdout, stderr } = await run({ program, args }, { timeoutMs: 30_000 })
        recorder.pass(program, 'version', `${`${stdout}${stderr}`.trim().split('\n')[0]}, ${purpose}`)
      }),
    ),
  )
  recorder.all.sort((a, b) => (a.object < b.object ? -1 : 1))
}

const PHYSICAL = ['pg_controldata', 'pg_checksums']
const BASEBACKUP = [...PHYSICAL, 'pg_basebackup']
const LOGICAL = ['pg_dump', 'pg_dumpall', 'pg_restore', 'psql', 'initdb', 'vacuumdb']

/**
 * Lists the required programs without duplicates.
 *
 * @param postgres - The directory of the PostgreSQL programs for sources and sites without `binDir`. If omitted, those programs are
 *   skipped, because their version depends on the server.
 */
export function listRequiredTools({ repositories, sources, failoverGroups, applications }: Config, postgres?: string): RequiredProgram[] {
  const version = (program: string, purpose: string, args = ['--version']): RequiredProgram => ({ program, args, purpose })
  const all = Object.values(sources)
  const groups = Object.values(failoverGroups)
  const inFolder = (folder: string | undefined, names: string[], purpose: string) =>
    folder === undefined ? [] : names.map((name) => version(join(folder, name), purpose))
  const tools = [
    version('age', 'encrypts backups'),
    version('zstd', 'compresses backups'),
    version('setpriv', 'ends programs with their worker'),
    ...(Object.values(repositories).some(({ type }) => type === 'ssh') ? [version('ssh', 'reaches a repository', ['-V'])] : []),
    ...all
      .filter(isPostgres)
      .flatMap((source) =>
        inFolder(
          source.binDir ?? postgres,
          ['postgres', 'pg_ctl', 'pg_amcheck', ...(usesPgbackrest(source) ? PHYSICAL : isCluster(source) ? BASEBACKUP : LOGICAL)],
          'backs up and verifies',
        ),
      ),
    ...(all.some(usesPgbackrest) ? [version('pgbackrest', 'makes physical backups', ['version'])] : []),
    ...all.flatMap((source) =>
      source.driver === 'nats'
        ? [version(source.programs.server, 'verifies and compares'), version('setsid', 'starts servers that a worker may leave running')]
        : [],
    ),
    ...all.flatMap((source) =>
      source.driver === 'redis' ? Object.values(source.programs).map((program) => version(program, 'backs up, checks and verifies')) : [],
    ),
    ...all.flatMap((source) => (source.driver === 'rocksdb' ? [version(source.programs.ldb, 'takes checkpoints and reads copies')] : [])),
    ...all.flatMap((source) =>
      source.driver === 'temporal' ? [version(source.programs.temporal, 'starts a server to verify exports on')] : [],
    ),
    ...(all.some((source) => source.driver === 'files' || (isCluster(source) && !usesPgbackrest(source)))
      ? [version('tar', 'archives and unpacks folders')]
      : []),
    ...(all.some(({ driver }) => driver === 'raft-cluster')
      ? [
          version('tar', 'unpacks snapshots'),
          version('sha256sum', 'compares snapshots'),
          version('setsid', 'starts nodes that a worker may leave running'),
        ]
      : []),
    ...(all.some((source) => source.driver === 'files' && source.git.commit) ? [version('git', 'commits configuration')] : []),
    ...(all.some((source) => source.driver === 'files' && source.gpg !== undefined) ? [version('gpg', 'encrypts folders')] : []),
    ...(Object.values(applications).some(({ type }) => type === 'kubernetes')
      ? [version('kubectl', 'stops and starts applications', ['version', '--client'])]
      : []),
    ...(Object.values(applications).some(({ type }) => type === 'systemd') ? [version('systemctl', 'stops and starts applications')] : []),
    ...groups.flatMap(({ sites }) =>
      Object.values(sites).flatMap(({ binDir }) =>
        inFolder(binDir ?? postgres, ['psql', 'initdb', 'pg_rewind', 'pg_basebackup', 'pg_controldata', 'pg_waldump'], 'rebuilds a site'),
      ),
    ),
    ...(groups.some(({ traffic }) => traffic.some(({ type }) => type === 'rfc2136'))
      ? [version('nsupdate', 'moves DNS records', ['-V']), version('dig', 'asks name servers', ['-v'])]
      : []),
  ]
  return [...new Map(tools.map((tool) => [tool.program, tool])).values()]
}
