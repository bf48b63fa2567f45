/**
 * Starts the quickstart's servers (two PostgreSQL sites, Temporal, a worker, DNS and S3) and adds the tables that the
 * benchmarks need.
 */
import { registerSearchAttributes } from '../../src/temporal/search-attributes.ts'
import { createCleanup, type Stack, startStack } from '../quickstart/stack.ts'
import { type Bench, raceWithAbort } from './bench.ts'

const SMALL_TABLES = 200

export async function startBenchStack(bench: Bench): Promise<Stack> {
  // Registered before the start, so that an interrupt also stops a partly started stack.
  const cleanup = createCleanup()
  bench.cleanup.add(cleanup.end)
  const stack = await startStack(bench.say, cleanup, bench.signal)
  await registerSearchAttributes(stack.client)
  const { primary } = stack.pair
  await primary.query(
    'create table writes (id bigint primary key, note text not null, at timestamptz not null default clock_timestamp())',
  )
  await primary.query("insert into writes select n, 'bench' from generate_series(1, 1000) n")
  bench.say(`creating ${SMALL_TABLES} small tables`)
  const tables = Array.from(
    { length: SMALL_TABLES },
    (_, at) => `create table small_${at} as select n, md5(n::text) from generate_series(1, 100) n`,
  )
  await raceWithAbort(primary.query(tables.join('; ')), bench.signal)
  return stack
}

/**
 * Waits for a workflow result. Rejects on Ctrl-C, or if the worker exits, because the workflow could then never finish.
 */
export function awaitWhileWorkerRuns<T>(stack: Stack, run: Promise<T>, signal: AbortSignal): Promise<T> {
  const ended = stack.workerEnded.then((code): never => {
    throw new Error(`the worker exited with ${code}: see ${stack.dir}/worker.log`)
  })
  ended.catch(() => {})
  return raceWithAbort(Promise.race([run, ended]), signal)
}
