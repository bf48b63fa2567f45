/** Verifies the Cypher exports of a recovery point, from which single graphs are restored. */
import { join } from 'node:path'
import { hasErrorCode, messageOf } from '../../core/errors.ts'
import type { VerificationCheck } from '../../core/records/schemas.ts'
import type { VerifyJob } from '../../driver-kit/job.ts'
import { compareFacts } from '../../driver-kit/checks.ts'
import { withServerDir } from '../../driver-kit/scratch-server.ts'
import type { RedisSourceConfig } from './config.ts'
import { graphDigest, importGraph } from './graph-export.ts'
import { countGraph } from './graph-read.ts'
import { graphInventoryKey, selectGraphs } from './manifest.ts'
import { getDatabaseCount, startScratch, withScratch } from './restore.ts'

/**
 * Imports each export into a second temporary server, one graph at a time, and compares the graph with the manifest.
 * Returns one check per export. Throws if an export cannot be read from the repository.
 */
export async function verifyGraphExports(
  job: Omit<VerifyJob<RedisSourceConfig>, 'instance'>,
): Promise<VerificationCheck[]> {
  const { manifest, artifacts, signal } = job
  const parts = manifest.artifacts.filter(({ role }) => role === 'graph').map(({ part }) => part)
  if (!artifacts || parts.length === 0) return []
  const dir = join(job.dir, 'exports')
  return withServerDir(dir, async () => {
    await startScratch({ ...job, dir }, { databases: getDatabaseCount(manifest), isTied: true, isWritable: true })
    return withScratch(dir, (client) =>
      Array.fromAsync(selectGraphs(manifest, { parts }), async ({ graph, artifact }) => {
        const entry = graphInventoryKey(graph)
        const name = `export of ${entry}`
        const expected = manifest.inventory?.[entry]
        job.onProgress({ phase: name })
        try {
          await importGraph(client, graph, await artifacts.read(artifact), signal)
          const actual = { ...(await countGraph(client, graph)), digest: await graphDigest(client, graph, signal) }
          return compareFacts(name, expected, actual, ['db'])
        } catch (error) {
          if (signal.aborted || !hasErrorCode(error, 'PROCESS_FAILED', 'VERIFY_FAILED')) throw error
          // A syntax error quotes the statement as `errCtx`, which holds user data.
          return {
            ...compareFacts(name, expected, undefined, ['db']),
            actual: messageOf(error).replace(/ errCtx: .*/s, ''),
          }
        } finally {
          await client.flushall()
        }
      }),
    )
  })
}
