/**
 * Replays a sample of histories against the user's workflow code, in a child process so that this process does not load the worker library.
 */
import { readFile, writeFile } from 'node:fs/promises'
import { extname, join } from 'node:path'
import { fileURLToPath } from 'node:url'
import type { VerificationCheck, Manifest } from '../../core/records.ts'
import { run } from '../../process/run.ts'
import type { RestoredInstance } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import { readIndexLines } from './bundles.ts'
import type { ReplayRequest, ReplayVerdict } from '../../temporal/replay-program.ts'

export interface ReplayCheck {
  workflowsPath: string
  sample?: number
  types?: readonly string[]
}

const REPLAY_TIMEOUT_MS = 15 * 60_000

export async function runReplayCheck(
  { context, manifest, target }: { context: DriverContext; manifest: Manifest; target: RestoredInstance },
  { workflowsPath, sample = 20, types }: ReplayCheck,
): Promise<Omit<VerificationCheck, 'name'>> {
  const chosen = await sampleHistories(manifest, target.dir, sample, types)
  const expected = `${chosen.length} histories replay with ${workflowsPath}`
  if (chosen.length === 0) return { ok: false, expected: 'histories to replay', actual: 'the point has none' }
  context.onProgress({ phase: 'replay' })
  const file = join(target.dir, 'replay.ndjson')
  await writeFile(file, '')
  const order: ReplayRequest = { workflowsPath, verdicts: file, histories: chosen }
  const program = fileURLToPath(new URL(`../../temporal/replay-program${extname(fileURLToPath(import.meta.url))}`, import.meta.url))
  const command = { program: process.execPath, args: [program], cwd: target.dir, stdin: JSON.stringify(order) }
  await run(command, { signal: context.signal, timeoutMs: REPLAY_TIMEOUT_MS })
  const verdicts = (await readFile(file, 'utf8')).split('\n').flatMap((line) => (line === '' ? [] : [JSON.parse(line) as ReplayVerdict]))
  const broken = verdicts.flatMap(({ run: of, error }) => (error === undefined ? [] : [`${of}: ${error}`]))
  const ok = broken.length === 0 && verdicts.length === chosen.length
  return { ok, expected, actual: ok ? expected : broken.slice(0, 3).join('; ') || `${verdicts.length} of ${chosen.length} were replayed` }
}

/** Selects up to `sample` histories round-robin across workflow types, newest first. */
async function sampleHistories(
  manifest: Manifest,
  dir: string,
  sample: number,
  types: readonly string[] | undefined,
): Promise<ReplayRequest['histories']> {
  const byType = new Map<string, { start: string; history: ReplayRequest['histories'][number] }[]>()
  for await (const { line, file, at } of readIndexLines(manifest, dir)) {
    if (types && !types.includes(line.type)) continue
    const ofType = byType.get(line.type) ?? []
    byType.set(line.type, ofType)
    ofType.push({ start: line.start ?? '', history: { workflowId: line.workflowId, runId: line.runId, type: line.type, file, at } })
    // Limit memory use, because a namespace can have very many runs.
    if (ofType.length > 2 * sample) keepNewest(ofType, sample)
  }
  for (const ofType of byType.values()) keepNewest(ofType, sample)
  const rounds = Array.from({ length: sample }, (_, round) => [...byType.values()].flatMap((ofType) => ofType[round]?.history ?? []))
  return rounds.flat().slice(0, sample)
}

function keepNewest(runs: { start: string }[], count: number): void {
  runs.sort((a, b) => (a.start < b.start ? 1 : -1)).splice(count)
}
