/**
 * Measures the CPU time of `holdfast status` and of one refresh by `holdfast serve`, for 20,000 recovery points in 100
 * sources.
 */
import { fileURLToPath } from 'node:url'
import { loadConfig } from '../../src/config/load.ts'
import { EXIT } from '../../src/core/errors.ts'
import { run } from '../../src/util/process/run.ts'
import { listRecoveryPoints } from '../../src/history/list-points.ts'
import { openServices } from '../../workers/services.ts'
import { readNodeFlags } from '../node-flags.mjs'
import type { Bench } from './bench.ts'
import { createLargeRepository } from './large-repository.ts'
import { measureInRounds } from './rounds.ts'
import { buildComparisonRow } from './rows.ts'

const ENTRY = fileURLToPath(new URL('../../workers/holdfast.ts', import.meta.url))
const BASELINE_DESCRIPTION = 'find -printf, which lists the same files with their sizes and times, and reads none'

export async function benchStatus(bench: Bench): Promise<void> {
  const { dir, say, signal, cleanup } = bench
  say('creating a repository with 20,000 recovery points of 100 sources')
  const configFile = await createLargeRepository(dir)
  const config = await loadConfig(configFile)
  const services = openServices(config)
  cleanup.add(() => services.close())
  const status = [...readNodeFlags(ENTRY), ENTRY, '--config', configFile, 'status', '--repo-only']
  const list = ['-c', `find ${JSON.stringify(`${dir}/repository`)} -type f -printf '%p %s %T@\\n' > /dev/null`]
  const { cpu } = await measureInRounds(
    [
      { name: 'find', run: () => run({ program: 'sh', args: list }, { signal }) },
      {
        name: 'status',
        run: () => run({ program: process.execPath, args: status }, { signal, accept: [EXIT.ok, EXIT.degraded] }),
      },
      { name: 'refresh', run: () => listRecoveryPoints(services, config) },
    ],
    bench,
  )
  const row = (variant: string, name: string, limit: string, factor: number) =>
    bench.add(
      buildComparisonRow({ name, against: BASELINE_DESCRIPTION, limit }, cpu[variant] ?? [], cpu['find'] ?? [], {
        factor,
      }),
    )
  row(
    'status',
    'CPU time of holdfast status, 20,000 recovery points',
    'starting Node, and reading and verifying a 10 MB index',
    10,
  )
  row('refresh', 'CPU time of a status refresh by holdfast serve', 'listing the repository; no object is read', 3)
}
