/** Decides which data of a table restore a user sees. The page, the API and MCP all use it. */
import { readSamples } from '../restore/tables/sample-file.ts'
import type { RunDescription } from '../temporal/runs/describe.ts'
import { canReadRows, type Principal } from './roles.ts'

/** Adds the sample rows of a run for a user who may download backups. Hides its condition from everybody else. */
export async function showRunTo(person: Principal, run: RunDescription): Promise<RunDescription> {
  if (canReadRows(person)) return { ...run, samples: await readSamples(run.result) }
  return run.input?.['where'] === undefined ? run : { ...run, input: { ...run.input, where: '(hidden)' } }
}
