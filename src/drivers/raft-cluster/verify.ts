/** Verifies restored Raft data: file checksums, the engine's own check, and queries on a scratch node. */
import { errors, messageOf } from '../../core/errors.ts'
import type { VerificationCheck } from '../../core/records/schemas.ts'
import { run } from '../../util/process/run.ts'
import { LOCAL_IO_MS } from '../../util/concurrency/watchdog.ts'
import type { VerifyJob } from '../../driver-kit/job.ts'
import { equalCheck, runCheck, rethrowWorkerError } from '../../driver-kit/checks.ts'
import { digestFiles, getInventoryValue, listStateFiles, restoredDataDir, sumFileBytes } from './artifacts.ts'
import { buildOfflineCommand, type RaftNode, runAdminCommand, toCommand } from './client.ts'
import type { RaftClusterConfig } from './config.ts'
import { describeLocalNode, startScratchNode } from './scratch.ts'

const FILES_ONLY = 'only the files were checked, because scratch.start is not set'
const NODE_STARTS = 'starts on the restored data and becomes leader'
const EXITS_WITH_ZERO = 'exit code 0'

export async function verify(job: VerifyJob<RaftClusterConfig>): Promise<VerificationCheck[]> {
  const { config, signal } = job
  const describeFailure = (error: unknown) => {
    rethrowWorkerError(error, signal)
    return messageOf(error)
  }
  job.onProgress({ phase: 'compare' })
  const dataDir = restoredDataDir(job.dir)
  const files = await listStateFiles(describeLocalNode(job), dataDir)
  const { count, bytes, sha256 } = job.manifest.inventory?.['files'] ?? {}
  const verifying = run(toCommand(buildOfflineCommand(config, dataDir, 'verify-checksums')), {
    signal,
    timeoutMs: LOCAL_IO_MS,
  })
  const checks = [
    equalCheck(
      'files',
      'files',
      `${count} files, ${bytes} bytes`,
      `${files.length} files, ${sumFileBytes(files)} bytes`,
    ),
    equalCheck('checksum', 'checksum', String(sha256), digestFiles(files)),
    equalCheck(
      'engine-checksums',
      'verify-checksums',
      EXITS_WITH_ZERO,
      await verifying.then(() => EXITS_WITH_ZERO, describeFailure),
    ),
  ]
  const failUserChecks = (reason: string) =>
    job.checks.map(({ name }) => ({
      ...equalCheck('user-check', name, 'a result', `not run: ${reason}`),
      object: name,
    }))
  if (!config.scratch)
    return [...checks, equalCheck('server-starts', 'node', FILES_ONLY, FILES_ONLY), ...failUserChecks(FILES_ONLY)]

  const node = await startScratchNode(job, config.scratch.start).catch(describeFailure)
  if (typeof node === 'string')
    return [...checks, equalCheck('server-starts', 'node', NODE_STARTS, node), ...failUserChecks(node)]
  checks.push(equalCheck('server-starts', 'node', NODE_STARTS, NODE_STARTS), await checkEntryCount(job, node))
  for (const { name, query, equals } of job.checks)
    checks.push({
      ...(await runCheck(job, 'user-check', name, String(equals), async () =>
        (await runAdminCommand(node, 'query', String(query))).trim(),
      )),
      object: name,
    })
  return checks
}

/**
 * Checks that the restored node's entry count lies between the cluster's counts before and after the snapshot. For a
 * cold backup, the two recorded counts are equal.
 */
async function checkEntryCount(job: VerifyJob<RaftClusterConfig>, node: RaftNode): Promise<VerificationCheck> {
  const min = Number(getInventoryValue(job.manifest, 'snapshot', 'entries at least'))
  const isReplayed = job.instance.kind === 'new-instance'
  const max = isReplayed ? Infinity : Number(getInventoryValue(job.manifest, 'snapshot', 'entries at most'))
  const expected = isReplayed ? `at least ${min}` : min === max ? min : `${min} to ${max}`
  const check = await runCheck(job, 'entry-count', 'total_entries', expected, async () => {
    const output = await runAdminCommand(node, 'stats')
    const entries = /^total_entries[\s:=]+(\d+)\s*$/m.exec(output)?.[1]
    if (entries === undefined) throw errors.sourceUnfit(`stats printed no total_entries: ${output.slice(0, 300)}`)
    return entries
  })
  return { ...check, ok: Number(check.actual) >= min && Number(check.actual) <= max }
}
