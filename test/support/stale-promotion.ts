/**
 * A child process that promotes a standby, so that a test can suspend it to simulate a stale attempt. It prints
 * `recorded` at the point of no return, waits until the `go` file exists, and prints the outcome.
 */
import { access } from 'node:fs/promises'
import { messageOf } from '../../src/core/errors.ts'
import { promoteStandby } from '../../src/failover/promote/promote.ts'
import type { Site } from '../../src/failover/site.ts'
import { until } from '../../src/util/concurrency/wait.ts'

const { site, epoch, go } = JSON.parse(process.argv[2] ?? '{}') as { site: Site; epoch: number; go: string }
const say = (line: string) => process.stdout.write(`${line}\n`)

async function recordNoReturn(): Promise<void> {
  say('recorded')
  await until(
    () =>
      access(go).then(
        () => true,
        () => false,
      ),
    { timeoutMs: 120_000, everyMs: 10, label: go },
  )
}

await promoteStandby(site, { epoch, recordNoReturn }).then(
  ({ timeline }) => say(`promoted to timeline ${timeline}`),
  (error: unknown) => say(`refused: ${(error as { code?: string }).code ?? ''} ${messageOf(error)}`),
)
