/**
 * Replays a sample of histories against the user's workflow code, in a child process so that this process does not load
 * the worker library.
 */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import type { VerificationCheck } from '../../core/records/schemas.ts'
import { run } from '../../util/process/run.ts'
import type { ReplayRequest, ReplayResult } from './replay-program.ts'
import type { VerifyJob } from '../../driver-kit/job.ts'
import { equalCheck } from '../../driver-kit/checks.ts'
import { parseJsonLines, readIndexLines } from './bundles.ts'
import type { TemporalSourceConfig } from './config.ts'

export type TemporalVerifyJob = Omit<VerifyJob<TemporalSourceConfig>, 'instance'>

const REPLAY_TIMEOUT_MS = 15 * 60_000

export async function runReplayCheck(
  job: TemporalVerifyJob,
  name: string,
  { workflowsPath, sample = 20, types }: { workflowsPath: string; sample?: number; types?: string[] },
): Promise<VerificationCheck> {
  const histories = await sampleHistories(job, sample, types)
  if (histories.length === 0)
    return equalCheck('user-check', name, 'histories to replay', 'the recovery point has none')
  job.onProgress({ phase: 'replay' })
  const request: ReplayRequest = { workflowsPath, resultsFile: join(job.dir, 'replay.ndjson'), histories }
  await writeFile(request.resultsFile, '')
  const program = fileURLToPath(new URL('./replay-program.ts', import.meta.url))
  const command = { program: process.execPath, args: [program], cwd: job.dir, stdin: JSON.stringify(request) }
  await run(command, { signal: job.signal, timeoutMs: REPLAY_TIMEOUT_MS })
  const results = parseJsonLines<ReplayResult>(await readFile(request.resultsFile, 'utf8'))
  const failures = results.filter(({ error }) => error !== undefined).map((result) => `${result.run}: ${result.error}`)
  const describe = (count: number) => `${count} histories replay with ${workflowsPath}`
  return equalCheck(
    'user-check',
    name,
    describe(histories.length),
    failures.slice(0, 3).join('; ') || describe(results.length),
  )
}

/** Selects up to `sample` histories round-robin across workflow types, newest first. */
async function sampleHistories({ manifest, dir }: TemporalVerifyJob, sample: number, types?: string[]) {
  const byType = new Map<string, { start: string; history: ReplayRequest['histories'][number] }[]>()
  for await (const { line, file, at } of readIndexLines(manifest, dir)) {
    if (types && !types.includes(line.type)) continue
    const ofType = byType.get(line.type) ?? []
    byType.set(line.type, ofType)
    ofType.push({
      start: line.start ?? '',
      history: { workflowId: line.workflowId, runId: line.runId, type: line.type, file, at },
    })
    // Limit memory use, because a namespace can have very many runs.
    if (ofType.length > 2 * sample) keepNewest(ofType, sample)
  }
  for (const ofType of byType.values()) keepNewest(ofType, sample)
  const rounds = Array.from({ length: sample }, (_, round) =>
    [...byType.values()].flatMap((ofType) => ofType[round]?.history ?? []),
  )
  return rounds.flat().slice(0, sample)
}

function keepNewest(runs: { start: string }[], count: number): void {
  runs.sort((a, b) => (a.start < b.start ? 1 : -1)).splice(count)
}
